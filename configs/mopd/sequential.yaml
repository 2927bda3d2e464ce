# yaml-language-server: $schema=../schemas/run.json
# The branches take turns, one per step, without selection. This is the multi-task setup of arXiv:2603.25562.
include: medical.yaml
name: sequential_medical
algorithm:
  schedule: {kind: cycle, order: [general, domain]}
