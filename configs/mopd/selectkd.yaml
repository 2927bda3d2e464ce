# yaml-language-server: $schema=../schemas/run.json
# SelecTKD (arXiv:2510.24021): a token has weight 1 if the student's top choice is in the teacher's top 5, and 0.01
# otherwise.
include: medical.yaml
name: selectkd_medical
algorithm:
  tokens: {kind: accepted, rule: greedy, size: 5, weight: 0.01}
