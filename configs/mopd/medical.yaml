# yaml-language-server: $schema=../schemas/run.json
# Vanilla MOPD (CaMOPD, Eqs. 2 and 3) with the medical run's models and data: both branches in every step, and no
# selection. The other files in this directory are variations of it.
include: ../camopd/medical.yaml
name: mopd_medical
algorithm:
  kind: mopd
  branches:
    general: {pool: general, teacher: general, role: recover}
    domain: {pool: medical, teacher: domain, role: preserve}
  schedule: {kind: mixed}
