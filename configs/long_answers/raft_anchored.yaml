# yaml-language-server: $schema=../schemas/run.json
# RAFT with an anchor: anchored.yaml, plus RAFT's distillation from a base model that sees the answer. That loss has
# RAFT's default prompt, weight, temperature and top K, and the student samples 4 responses per step for it.
include: anchored.yaml
name: long_answers_raft_anchored
algorithm:
  branches:
    conditioned: {pool: medical, teacher: general, role: preserve, scale: 0.3, teacher_context: {kind: answer, style: unframed}}
  schedule: {shares: {domain: 4, general: 2, conditioned: 1}}
  loss: {kind: top_k, size: 512, direction: forward, temperature: 1.5}
batch: {size: 28}
optimizer: {lr: 3.0e-4}
