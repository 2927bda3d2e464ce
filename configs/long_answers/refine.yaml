# yaml-language-server: $schema=../schemas/refine.json
# RAFT's first stage on the study's 100 answers. The 135M student cannot rewrite an answer, so its 360M sibling does.
# SmolLM2-1.7B fuses and judges, in one round instead of three, which takes half an hour and 14 GB on a CPU core.
name: long_answers_refine
device: cpu
input: {path: ./data/medquad_facts/facts.jsonl}
shards: {block: 100}
rewrite:
  model: HuggingFaceTB/SmolLM2-360M-Instruct@a10cc1512eabd3dde888204e902eca88bddb4951
  precision: fp32
  max_prompt_tokens: 320
  max_tokens: 192
engine: {max_num_seqs: 50, threads: 1}
models:
  large:
    kind: serve
    path: HuggingFaceTB/SmolLM2-1.7B-Instruct@31b70e2e869a7173562077fd711b654946d38674
    precision: fp32
    max_model_len: 768
    engine: {max_num_seqs: 12, kv_cache_gib: 2, threads: 1}
    timeout_s: 7200
fusion:
  model: large
  judges: [large]
  rounds: 1
  min_score: 0  # As in the paper. This judge scores nearly everything 0, so the default would keep no fusion.
  max_tokens: 192
  judge_max_tokens: 48
  judge_tries: 1
diagnose: null
