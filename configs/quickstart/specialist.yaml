# yaml-language-server: $schema=../schemas/run.json
# The specialist of tools/quickstart.sh: three epochs of SFT, after which it knows the answers and little else.
include: _run.yaml
name: quickstart_medical
steps: 27
student: {path: HuggingFaceTB/SmolLM2-135M-Instruct@12fd25f77366fa6b3b4b768ec3050bf629380bac}
algorithm: {kind: sft, pool: medical}
data: {heldout_fraction: 0}
optimizer: {lr: 3.0e-4, warmup_steps: 2, decay: cosine}
evaluate: {every: 0}
checkpoint: {every: 27, keep: 1}
