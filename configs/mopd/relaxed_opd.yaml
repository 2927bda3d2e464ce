# yaml-language-server: $schema=../schemas/run.json
# Relaxed OPD (arXiv:2603.11137): clips advantages below log(0.3 / 0.7), and trains on the 20% of tokens with the
# highest student entropy. Secondary sources disagree on both numbers. For its first phase, set
# algorithm.tokens.explore=0.5.
include: medical.yaml
name: relaxed_opd_medical
algorithm:
  advantage: {floor: 0.3}
  tokens: {kind: entropy, share: 0.2}
