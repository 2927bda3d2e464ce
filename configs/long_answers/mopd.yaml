# yaml-language-server: $schema=../schemas/run.json
# The paper's vanilla MOPD with the models, data and sizes of camopd.yaml: both branches in every step, and no selection.
include: camopd.yaml
name: long_answers_mopd
algorithm:
  kind: mopd
  branches:
    general: {pool: general, teacher: general, role: recover}
    domain: {pool: medical, teacher: domain, role: preserve}
  schedule: {kind: mixed}
