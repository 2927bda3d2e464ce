# yaml-language-server: $schema=../schemas/run.json
# On-policy baseline: RAFT's loss, but the teacher does not see the answer.
include: [llama32_3b.yaml, _objective_opd.yaml]
name: raft_on_policy_llama32_3b
