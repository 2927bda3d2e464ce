# yaml-language-server: $schema=../schemas/run.json
# CaMOPD with an adaptive schedule: the more the branches' gradients conflict, the more general steps per block.
include: medical.yaml
name: counteraction_medical
algorithm:
  branches:
    general: {mass: 0.8, scale: 2.0}
    domain: {mass: 0.8}
  schedule: {kind: counteraction}
