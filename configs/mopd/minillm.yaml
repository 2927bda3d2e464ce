# yaml-language-server: $schema=../schemas/run.json
# MiniLLM's return (arXiv:2306.08543): each token's advantage includes the mean gap of all later tokens.
# Teacher-mixed sampling and the pretraining loss are not implemented.
include: medical.yaml
name: minillm_medical
algorithm:
  advantage: {future: true}
