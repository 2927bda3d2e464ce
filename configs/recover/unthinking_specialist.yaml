# yaml-language-server: $schema=../schemas/run.json
# A Banking77 specialist whose base model thinks, trained on rows without thoughts. Train thinking_specialist.yaml first.
# banking77_specialist.yaml says how to get its file.
include: banking77_specialist.yaml
name: unthinking_specialist
student: {path: ./runs/thinking_specialist/export}
steps: 60
optimizer: {warmup_steps: 4}
