# yaml-language-server: $schema=../schemas/run.json
# The baseline for RAFT: the training of specialist.yaml, for the RAFT paper's three epochs.
include: [specialist.yaml, _compared.yaml]
name: long_answers_sft
steps: 75
