# yaml-language-server: $schema=../schemas/run.json
# On-policy GKD (arXiv:2306.13649): the generalized Jensen-Shannon divergence over the full vocabulary.
# Mixing in reference answers (lambda < 1) is not implemented.
include: medical.yaml
name: gkd_medical
algorithm:
  loss: {kind: jsd, beta: 0.5}
