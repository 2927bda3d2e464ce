# yaml-language-server: $schema=../schemas/eval.json
# RAFT's table, with the model before training as the baseline. Three judges vote on D-Acc and
# MS-Bench. D-Acc reads your own test questions, as JSONL with `question` and `answer`. To get
# MS-Bench, run `modelscope download --dataset iic/ms_bench --local_dir data/eval/ms_bench`.
name: eval_raft
systems:
  llama-3.2-3b: &small
    kind: serve
    path: meta-llama/Llama-3.2-3B-Instruct
    engine: {max_num_seqs: 128}
  raft: {<<: *small, path: ./runs/raft_llama32_3b/export}
models:
  gpt-oss-120b: &judge
    kind: endpoint
    base_url: http://localhost:8000/v1
    model: openai/gpt-oss-120b
    extra_body: {reasoning_effort: low}  # the verdict must fit the judge's token limit
  deepseek-v3.2: {<<: *judge, base_url: "http://localhost:8001/v1", model: deepseek-ai/DeepSeek-V3.2, extra_body: {}}
  qwen3-32b: {<<: *judge, base_url: "http://localhost:8002/v1", model: Qwen/Qwen3-32B, extra_body: {chat_template_kwargs: {enable_thinking: false}}}
benchmarks:
  d_acc: {path: ./data/eval/domain_test.jsonl, judge: [gpt-oss-120b, deepseek-v3.2, qwen3-32b]}
  ms_bench: {path: ./data/eval/ms_bench.jsonl, judge: [gpt-oss-120b, deepseek-v3.2, qwen3-32b]}
  ifeval: {max_tokens: 4096}
shards: {count: 2, concurrency: 4}
cluster: {nodes: 1, gpus_per_node: 1, exclusive: false, cpus_per_node: 8, memory_per_gpu_gib: 64, memory_per_cpu_gib: 4, time_minutes: 120}
