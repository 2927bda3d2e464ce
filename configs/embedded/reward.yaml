# yaml-language-server: $schema=../schemas/run.json
# Reinforcement learning on two-digit arithmetic, while a second branch keeps the student close to the original
# model on general prompts. See docs/rewards.md.
include: _instruct.yaml
name: reward
steps: 20
teachers:
  original: {path: HuggingFaceTB/SmolLM2-135M-Instruct@12fd25f77366fa6b3b4b768ec3050bf629380bac}
data:
  pools:
    sums:
      sources:
        - {kind: reasoning_gym, tasks: [chain_sum], size: 2000, kwargs: {max_terms: 2, max_digits: 2}}
algorithm:
  kind: mopd
  branches:
    task:
      pool: sums
      rewards:
        correct: {kind: reasoning_gym}
    general: {pool: general, teacher: original}
  schedule: {kind: mixed, shares: {task: 8, general: 2}}
  loss: {kind: jsd}
batch: {size: 10, responses: 4}
rollout: {max_tokens: 32}
evaluate:
  every: 10
  heldout:
    general: {pool: general, teacher: original, prompts: 20, max_tokens: 32}
