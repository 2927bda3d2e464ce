# yaml-language-server: $schema=../schemas/run.json
# The medical run with responses cut at 4,096 tokens instead of 32,768, on one node. This is NOT the paper's job, and
# we have tested the idea only on a 135M model. See docs/camopd.md#cheaper-jobs for the evidence.
#
#   sbatch --nodes=1 slurm/camopd_medical.sh configs/camopd/medical_short.yaml
#
# Without --nodes=1, it runs on the script's four nodes, which is faster but costs more.
include: medical.yaml
name: camopd_medical_short
auto_layout: true
rollout:
  # A response that is cut gets no end-of-turn token, so no step trains the model to stop there.
  max_tokens: 4096
  # At this length, the KV cache of one node holds a whole batch.
  max_num_seqs: 512
cluster: {nodes: 1}
