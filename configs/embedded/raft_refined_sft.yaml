# yaml-language-server: $schema=../schemas/run.json
# SFT on the same answers as raft_refined.yaml, in the same batches, with the same optimizer.
include: raft_refined.yaml
name: raft_refined_sft_embedded
algorithm: {kind: sft, pool: refined}
rollout: {engines: 1}  # only samples the texts on which the KL is measured
