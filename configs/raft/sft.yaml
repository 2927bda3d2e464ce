# yaml-language-server: $schema=../schemas/run.json
# SFT baseline: cross-entropy on the original answers.
include: [llama32_3b.yaml, _data_raw.yaml, _objective_sft.yaml]
name: raft_sft_llama32_3b
