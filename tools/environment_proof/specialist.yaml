# The player, after it has learned Banking77's labels.
include: ../../configs/recover/banking77_specialist.yaml
name: guess_specialist
student: {path: ./runs/guess_player/export}
steps: 40
optimizer: {lr: 3.0e-4, warmup_steps: 2}
