# yaml-language-server: $schema=../schemas/run.json
# Fast OPD (arXiv:2602.15260): trains only on the first 2,048 tokens of each response.
include: medical.yaml
name: fast_opd_medical
algorithm:
  tokens: {kind: prefix, tokens: 2048}
