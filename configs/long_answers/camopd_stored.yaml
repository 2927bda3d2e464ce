# yaml-language-server: $schema=../schemas/run.json
# camopd.yaml, except that its domain steps use cross-entropy on whole answers that the specialist writes once.
# Responses may have 128 tokens, so that those answers fit. The schedule, and the general branch's loss, selection and
# scale, are CaMOPD's.
include: camopd.yaml
name: long_answers_camopd_stored
steps: 48
algorithm:
  kind: mopd
  schedule: {kind: cycle, order: [general, general, general, domain]}
  selection: rollout
  branches:
    general: {pool: general, teacher: general, mass: 0.8, scale: 2.0}
    domain: {pool: medical, teacher: domain, role: preserve, fixed: {generate: {temperature: 0}, loss: {kind: cross_entropy}}}
optimizer: {lr: 1.5e-4}
rollout: {max_tokens: 128}
