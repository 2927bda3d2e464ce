# yaml-language-server: $schema=../schemas/run.json
# SDFT baseline (arXiv:2402.13669): cross-entropy on the model's own rewrites of the answers.
include: [llama32_3b.yaml, _data_rewrite.yaml, _objective_sft.yaml]
name: raft_sdft_llama32_3b
