# yaml-language-server: $schema=../schemas/eval.json
# Shared settings for the papers' evaluations: one model per GPU, answers of up to 32K tokens, and
# CaMOPD's verifier (Qwen2.5-14B-Instruct), which each scoring shard serves for itself.
#
# Benchmarks without `path` are packaged, and `path: hub` downloads a pinned revision. GPQA is
# gated, so accept its terms and log in first. LiveCodeBench (2.5 GB) is skipped unless
# ./LiveCodeBench is a clone of github.com/LiveCodeBench/LiveCodeBench.
models:
  verifier:
    kind: serve
    path: Qwen/Qwen2.5-14B-Instruct
    max_model_len: 32768
  gpt-4.1:
    kind: endpoint
    base_url: https://api.openai.com/v1
    model: gpt-4.1
    api_key_env: OPENAI_API_KEY
benchmarks:
  gpqa_diamond: {path: hub, judge: verifier}
  hmmt25: {path: hub, judge: verifier}
  zebralogic: {path: hub}
  livecodebench_v5: &code {path: hub, checkout: ./LiveCodeBench, optional: true}
  livecodebench_v6: *code
  ifeval: {}
  arena_hard_hp: {judge: gpt-4.1}
  arena_hard_cw: {judge: gpt-4.1}
shards: {count: 8, concurrency: 16, block: 32}
cluster: {nodes: 1, gpus_per_node: 1, exclusive: false, cpus_per_node: 8, memory_per_gpu_gib: 64, memory_per_cpu_gib: 4, time_minutes: 480}
