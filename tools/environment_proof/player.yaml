# The original model, which learns the game from a scripted player.
include: ../../configs/recover/_specialist.yaml
name: guess_player
steps: 40
data:
  max_prompt_tokens: 400
  heldout_fraction: 0.0
  pools:
    domain:
      sources: [{kind: file, path: ./data/guess_recorded.jsonl}]
      turns: all
batch: {size: 16, micro_batch_tokens: 5120}
optimizer: {lr: 3.0e-4, warmup_steps: 2}
