# CaMOPD with the paper's cycle, selection and scales.
include: _two_teachers.yaml
batch: {size: 12}
algorithm:
  kind: camopd
  schedule: {general: 3, domain: 1}
  general: {pool: general, teacher: general, teacher_context: {kind: column, name: teacher}, mass: 0.8, scale: 2.0}
  domain: {pool: domain, teacher: domain, teacher_context: {kind: column, name: teacher}, mass: 0.8, scale: 1.0}
