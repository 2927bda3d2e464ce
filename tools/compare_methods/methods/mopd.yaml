# Vanilla MOPD, with the prompts and the losses in the 3:1 ratio of CaMOPD's cycle.
include: _two_teachers.yaml
algorithm:
  kind: mopd
  branches:
    general: {pool: general, teacher: general, teacher_context: {kind: column, name: teacher}, scale: 3.0}
    domain: {pool: domain, teacher: domain, teacher_context: {kind: column, name: teacher}, role: preserve}
  schedule: {kind: mixed, shares: {general: 3, domain: 1}}
