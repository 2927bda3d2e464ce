# yaml-language-server: $schema=../schemas/run.json
# The run of raft.yaml with megadistill's teacher prompt and balance instead of the paper's.
include: sft.yaml
name: long_answers_raft_default
algorithm: {kind: raft, pool: medical, teacher: general}
