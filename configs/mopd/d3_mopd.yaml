# yaml-language-server: $schema=../schemas/run.json
# D3-MOPD (arXiv:2608.24987): each branch's share of the batch is proportional to its remaining gap x velocity.
include: medical.yaml
name: d3_mopd_medical
algorithm:
  schedule: {kind: velocity}
