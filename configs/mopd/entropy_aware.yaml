# yaml-language-server: $schema=../schemas/run.json
# Entropy-aware OPD (arXiv:2603.07079): adds a forward KL on the teacher's top 16 tokens where its entropy exceeds 0.8.
include: medical.yaml
name: entropy_aware_medical
algorithm:
  loss: {kind: entropy_aware, size: 16, above: 0.8}
