# yaml-language-server: $schema=../schemas/run.json
# Teaches SmolVLM an invented rule about the shapes that tools/draw_shapes.py draws. See docs/data.md#images.
name: images_specialist
steps: 40
precision: fp32
device: cpu
student: {path: HuggingFaceTB/SmolVLM-256M-Instruct}
algorithm: {kind: sft, pool: domain}
data:
  max_prompt_tokens: 128
  max_image_tokens: 64
  heldout_fraction: 0
  pools:
    domain: {sources: [{kind: file, path: ./data/shapes/domain.jsonl}]}
batch: {size: 8, micro_batch_tokens: 1024}
optimizer: {lr: 2.0e-4, warmup_steps: 3, decay: cosine}
evaluate: {every: 0}
checkpoint: {every: 40, keep: 1}
log: {wandb: "off"}
