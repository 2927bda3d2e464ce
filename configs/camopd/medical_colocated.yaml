# yaml-language-server: $schema=../schemas/run.json
# The medical run in its fastest strictly on-policy layout, for the same 4 x 8 H100s: all GPUs sample, and then all
# train. Only the layout differs from medical.yaml, so name=camopd_medical continues a run of that file.
#
#   sbatch slurm/camopd_medical.sh configs/camopd/medical_colocated.yaml
#
# The settings come from a simulation, and have not run on GPUs. See docs/scaling.md#the-on-policy-recipe.
include: medical.yaml
name: camopd_medical_colocated
rollout:
  # One engine per node. The weights reach them through the run directory, which should be on a fast file system.
  placement: colocated
  engines: 4
  tp: 8
  # The rest holds a trainer's weights and optimizer state while the engines sample.
  memory_fraction: 0.7
# If a trainer runs out of memory, set recompute: selective.
parallel: {recompute: none}
cluster: {rollout_nodes: 0}
