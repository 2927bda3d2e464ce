# yaml-language-server: $schema=../schemas/run.json
# G-OPD (arXiv:2602.12125): extrapolates from the initial student beyond the teachers.
include: medical.yaml
name: g_opd_medical
algorithm:
  advantage: {reference: domain, scale: 1.25}
