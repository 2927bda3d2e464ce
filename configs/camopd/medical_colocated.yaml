# yaml-language-server: $schema=../schemas/run.json
# The medical run with colocated engines that get their weights through files. Prefer medical.yaml, which is modeled
# to be faster and to leave more GPU memory free. Only the layout differs, so either file can continue the other's
# run if you pass its `name`.
include: medical_dedicated.yaml
name: camopd_medical_colocated
rollout:
  # One engine per node. The weights reach them through the run directory, which should be on a fast file system.
  placement: colocated
  weight_sync: files
  engines: 4
  tp: 8
  # The rest holds a trainer's weights and optimizer state while the engines sample.
  memory_fraction: 0.7
# If a trainer runs out of memory, set recompute: selective.
parallel: {recompute: none}
cluster: {rollout_nodes: 0}
