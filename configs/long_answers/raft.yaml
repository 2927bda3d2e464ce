# yaml-language-server: $schema=../schemas/run.json
# The paper's second stage of RAFT with the rows, batches and optimizer of sft.yaml. It trains on the original answers,
# because a 135M model cannot rewrite them.
include: [sft.yaml, ../raft/_paper.yaml]
name: long_answers_raft
algorithm: {kind: raft, pool: medical, teacher: general}
