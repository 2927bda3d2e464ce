# yaml-language-server: $schema=../schemas/run.json
# The specialist of the long-answer study: two epochs of SFT on 100 answers from MedQuAD, each with four questions.
include: _run.yaml
name: long_answers_specialist
steps: 50
student: {path: HuggingFaceTB/SmolLM2-135M-Instruct@12fd25f77366fa6b3b4b768ec3050bf629380bac}
algorithm: {kind: sft, pool: medical}
batch: {size: 16}
optimizer: {lr: 3.0e-4, warmup_steps: 3, decay: cosine}
evaluate: {every: 0}
checkpoint: {every: 50}
