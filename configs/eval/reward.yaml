# yaml-language-server: $schema=../schemas/eval.json
# Scores the runs of configs/embedded/reward_only.yaml and reward.yaml on held-out arithmetic problems.
#
#   megadistill eval run configs/eval/reward.yaml
include: ../embedded/_sums.yaml
name: eval_reward
device: cpu
systems:
  original: &small
    kind: serve
    path: HuggingFaceTB/SmolLM2-135M-Instruct@12fd25f77366fa6b3b4b768ec3050bf629380bac
    precision: fp32
    max_model_len: 256
  reward_only: {<<: *small, path: ./runs/reward_only/export}
  reward: {<<: *small, path: ./runs/reward/export}
baseline: original
benchmarks:
  greedy: {kind: numeric, pool: sums, max_tokens: 32}
  sampled: {kind: numeric, pool: sums, max_tokens: 32, temperature: 1.0}
