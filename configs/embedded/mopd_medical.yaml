# yaml-language-server: $schema=../schemas/run.json
# Vanilla MOPD on CPUs, with the models and data of camopd_medical.yaml.
include: _medical.yaml
name: mopd_medical_embedded
algorithm:
  kind: mopd
  branches:
    general: {pool: general, teacher: general, role: recover}
    domain: {pool: medical, teacher: domain, role: preserve}
  schedule: {kind: mixed}
