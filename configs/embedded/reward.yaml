# yaml-language-server: $schema=../schemas/run.json
# Reinforcement learning on sums and differences, while a second branch keeps the student close to the original
# model on general prompts. See docs/rewards.md.
include: reward_only.yaml
name: reward
algorithm:
  branches:
    general: {pool: general, teacher: original}
  schedule: {kind: mixed, shares: {task: 8, general: 2}}
  loss: {kind: jsd}
batch: {size: 10}
