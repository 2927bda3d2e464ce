# yaml-language-server: $schema=../schemas/run.json
# Reverse KL over the student's top 32 tokens plus one bucket for the rest. arXiv:2603.25562 uses the teacher's top
# tokens and renormalizes instead: algorithm.loss.side=teacher algorithm.loss.tail=false.
include: medical.yaml
name: top_k_medical
algorithm:
  loss: {kind: top_k, size: 32, side: student, direction: reverse, tail: true}
