# yaml-language-server: $schema=../schemas/run.json
# Trains the domain teacher of the CPU examples: a short SFT of SmolLM2-135M-Instruct on the medical questions,
# which costs it some general ability. CaMOPD starts from the exported model.
include: _models.yaml
name: sft_medical_embedded
steps: 18
student: {path: HuggingFaceTB/SmolLM2-135M-Instruct@12fd25f77366fa6b3b4b768ec3050bf629380bac}
algorithm: {kind: sft, pool: medical}
batch: {size: 8, micro_batch_tokens: 1024}
optimizer: {lr: 2.0e-4, warmup_steps: 2, decay: cosine}
parallel: {dp: 2}
evaluate: {every: 0}
checkpoint: {every: 18, keep: 1, export_dir: "cache:smollm2-135m-medical"}
log: {wandb: "off"}
