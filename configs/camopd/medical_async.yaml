# yaml-language-server: $schema=../schemas/run.json
# The medical run with asynchronous and partial rollouts, for the same 4 x 8 H100s. It trains on the same prompts as
# medical.yaml, but is NOT strictly on-policy, so use that file to reproduce the paper.
#
#   sbatch slurm/camopd_medical.sh configs/camopd/medical_async.yaml
#
# The settings come from a simulation, and have not run on GPUs. See docs/performance.md#the-asynchronous-config.
include: medical_dedicated.yaml
name: camopd_medical_async
algorithm:
  # The gaps come from the trainer's current weights. The engines' log-probs are stale, and would bias the selection.
  selection: scored
  # Each token is weighted by its ratio to the weights that sampled it, and dropped outside these bounds. Bounds on a
  # whole response would reject the long ones, which are the oldest. Watch `masked_fraction`.
  importance: {kind: mask, low: 0.5, high: 2.0}
rollout:
  # 20 GPUs sample and 12 train, which keeps both sides busy.
  placement: split
  engines: 5
  tp: 4
  # Three steps are in flight at once. These two leave room for longer responses than we simulated.
  memory_fraction: 0.9
  max_num_seqs: 512
  max_staleness: 2
  tail: carry
  carry: {after: 0.9, max_carries: 2}
# If a trainer runs out of memory, set recompute: selective.
parallel: {recompute: none}
checks:
  # The first batch is on-policy, so the usual limits on its mismatch still apply. Later batches are not, so skip
  # a step whose loss or gradient spikes, and stop at a branch's third in a row unless they settle at a new level.
  max_spike: 20
  max_skipped_steps: 2
cluster: {rollout_nodes: 0}
