# yaml-language-server: $schema=../schemas/run.json
# vOPD (arXiv:2605.07865): subtracts the expected gap at each position as a baseline.
include: medical.yaml
name: vopd_medical
algorithm:
  advantage: {baseline: true}
