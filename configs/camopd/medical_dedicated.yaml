# yaml-language-server: $schema=../schemas/run.json
# The medical run with two nodes for the engines and two for the trainers. It is slower than medical.yaml, but needs
# less GPU memory, and its engines never sleep. Only the layout differs, so name=camopd_medical continues a run of
# that file.
#
#   sbatch slurm/camopd_medical.sh configs/camopd/medical_dedicated.yaml
include: medical.yaml
name: camopd_medical_dedicated
auto_layout: false
rollout: {placement: dedicated, engines: 4, tp: 4}
parallel: {tp: 4, sequence_parallel: true}
cluster: {rollout_nodes: 2}
