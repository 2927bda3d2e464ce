# yaml-language-server: $schema=../schemas/run.json
# IW-OPD (arXiv:2606.22600): weights a response's first token by 1.5, falling toward 1 as its absolute gap
# accumulates. The formula, the value and the mean over tokens are those of TRL's implementation.
include: medical.yaml
name: iw_opd_medical
algorithm:
  advantage: {early: 0.5}
  normalise: token
