# yaml-language-server: $schema=../schemas/run.json
# On-policy GKD (arXiv:2306.13649): the generalized Jensen-Shannon divergence over the full vocabulary.
# For lambda < 1, give a branch whose rows have answers `fixed: {share: 1 - lambda}`; see docs/methods.md.
include: medical.yaml
name: gkd_medical
algorithm:
  loss: {kind: jsd, beta: 0.5}
