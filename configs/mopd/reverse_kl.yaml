# yaml-language-server: $schema=../schemas/run.json
# Reverse KL, KL(student || teacher), over the full vocabulary. Vanilla MOPD estimates this by sampling.
include: medical.yaml
name: reverse_kl_medical
algorithm:
  loss: {kind: reverse_kl}
