# yaml-language-server: $schema=../schemas/run.json
# Fast OPD (arXiv:2602.15260): samples and trains on only the first 2,048 tokens of each response.
include: medical.yaml
name: fast_opd_medical
algorithm:
  tokens: {kind: prefix, tokens: 2048}
rollout:
  # As in the paper, sampling stops at the end of the prefix, so T_i is the length of the prefix.
  max_tokens: 2048
