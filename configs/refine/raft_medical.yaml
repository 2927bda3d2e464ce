# yaml-language-server: $schema=../schemas/refine.json
# RAFT's first stage at scale: Llama-3.2-3B rewrites medical answers, with one GPU per shard. A strong model fuses
# and three models judge, each behind an OpenAI-compatible endpoint. Replace the example URLs.
name: raft_medical_refine
input: {path: ./data/raft_qa.jsonl} # written by megadistill prepare configs/prepare/raft_qa.yaml
shards: {count: 8, fusion: 1, concurrency: 8, block: 256}
rewrite: {model: meta-llama/Llama-3.2-3B-Instruct}
filter: {tau: 0.8}
models:
  qwen3-32b:
    kind: endpoint
    base_url: http://localhost:8001/v1
    model: Qwen/Qwen3-32B
    api_key_env: FUSION_API_KEY
    extra_body: {chat_template_kwargs: {enable_thinking: false}}
  gpt-oss-120b:
    kind: endpoint
    base_url: http://localhost:8002/v1
    model: openai/gpt-oss-120b
    api_key_env: FUSION_API_KEY
    extra_body: {reasoning_effort: low}
  deepseek-v3.2:
    kind: endpoint
    base_url: http://localhost:8003/v1
    model: deepseek-ai/DeepSeek-V3.2
    api_key_env: FUSION_API_KEY
fusion:
  model: qwen3-32b
  judges: [gpt-oss-120b, deepseek-v3.2, qwen3-32b]
cluster: {nodes: 1, gpus_per_node: 1, exclusive: false, cpus_per_node: 8, memory_per_gpu_gib: 64, memory_per_cpu_gib: 4, time_minutes: 240}
