# yaml-language-server: $schema=../schemas/run.json
# CaMOPD's "without decoupling (3:1)" ablation: every step mixes general and domain prompts in a 3:1 ratio.
include: medical.yaml
name: mixed_3_1_medical
algorithm:
  schedule: {kind: mixed, shares: {general: 3, domain: 1}}
