# yaml-language-server: $schema=../schemas/run.json
# The specialist of `tools/quickstart.sh --recover`: two epochs of SFT, after which the model answers everything with a specialty.
include: _quickstart.yaml
name: quickstart_specialist
steps: 32
student: {path: HuggingFaceTB/SmolLM2-135M-Instruct@12fd25f77366fa6b3b4b768ec3050bf629380bac}
algorithm: {kind: sft, pool: medical}
optimizer: {lr: 3.0e-4, warmup_steps: 2, decay: cosine}
checkpoint: {every: 32, keep: 1}
