# yaml-language-server: $schema=../schemas/run.json
# Open-MOPD (arXiv:2608.19098): balances the branches' token counts, and weights each branch by its gap.
include: medical.yaml
name: open_mopd_medical
algorithm:
  schedule: {kind: gap}
  normalise: share
