# yaml-language-server: $schema=../schemas/run.json
# CaMOPD on CPUs: the small medical specialist recovers its general ability.
include: _medical.yaml
name: camopd_medical_embedded
algorithm:
  kind: camopd
  schedule: {general: 3, domain: 1}
  general: {pool: general, teacher: general, mass: 0.8, scale: 2.0}
  domain: {pool: medical, teacher: domain, mass: 0.8, scale: 1.0}
