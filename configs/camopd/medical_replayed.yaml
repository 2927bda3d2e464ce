# yaml-language-server: $schema=../schemas/run.json
# The recovery of medical.yaml as a replayed run: each teacher answers its prompts once, and the student follows it there
# by forward KL. The sizes are untuned, and it has not run on GPUs. configs/long_answers/replayed.yaml is similar, at 135M.
#
#   sbatch --nodes=1 slurm/camopd_medical.sh configs/camopd/medical_replayed.yaml
include: medical.yaml
name: medical_replayed
steps: 150  # One pass over both pools.
algorithm:
  kind: mopd
  branches:
    general: {pool: general, teacher: general, fixed: {generate: {}}}
    # Greedy decoding makes a thinking model repeat itself.
    domain: {pool: medical, teacher: domain, role: preserve, fixed: {generate: {temperature: 0.6}}}
  loss: {kind: forward_kl}
batch: {size: 128, micro_batch_tokens: 16384}
optimizer: {lr: 1.0e-5, warmup_steps: 5, decay: cosine}
rollout: {max_tokens: 4096}
cluster: {nodes: 1}
