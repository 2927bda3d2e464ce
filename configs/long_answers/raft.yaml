# yaml-language-server: $schema=../schemas/run.json
# RAFT's second stage with the rows, batches and optimizer of sft.yaml. It trains on the original answers, because a
# 135M model cannot rewrite them.
include: sft.yaml
name: long_answers_raft
algorithm: {kind: raft, pool: medical, teacher: general}
