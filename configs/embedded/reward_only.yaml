# yaml-language-server: $schema=../schemas/run.json
# Plain reinforcement learning on sums and differences. The teacher only serves to measure how far the student
# drifts on general prompts. reward.yaml adds a branch that limits this drift.
include: [_instruct.yaml, _sums.yaml]
name: reward_only
steps: 24
teachers:
  original: {path: HuggingFaceTB/SmolLM2-135M-Instruct@12fd25f77366fa6b3b4b768ec3050bf629380bac}
algorithm:
  kind: mopd
  branches:
    task:
      pool: sums
      rewards:
        correct: {kind: numeric}
batch: {size: 8, responses: 4}
optimizer: {lr: 4.0e-5, warmup_steps: 2}
rollout: {max_tokens: 32}
evaluate:
  every: 8
  heldout:
    general: {pool: general, teacher: original, prompts: 20, max_tokens: 32}
