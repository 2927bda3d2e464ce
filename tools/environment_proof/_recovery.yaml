# What both recoveries share. The player teaches the game, and the specialist preserves the domain.
precision: fp32
device: cpu
steps: 12
student: {path: ./runs/guess_specialist/export}
teachers:
  player: {path: ./runs/guess_player/export}
  specialist: {path: ./runs/guess_specialist/export}
algorithm:
  kind: mopd
  loss: {kind: jsd}
  branches:
    game: {pool: game, teacher: player, role: recover}
    domain: {pool: domain, teacher: specialist, role: preserve}
data:
  max_prompt_tokens: 400
  heldout_fraction: 0.0
  pools:
    domain:
      sources: [{kind: file, path: ./data/banking77_train.csv, prompt: text, answer: category}]
batch: {micro_batch_tokens: 8192, share_prefixes: true}
optimizer: {lr: 5.0e-5, warmup_steps: 1, decay: linear}
parallel: {dp: 1, threads: 1}
evaluate: {every: 0}
checkpoint: {keep: 1}
log: {wandb: "off"}
