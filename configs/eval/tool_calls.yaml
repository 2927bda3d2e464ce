# yaml-language-server: $schema=../schemas/eval.json
# Tool use before and after training, on the held-out rows of your recorded conversations. Copy the
# `data` section from the training run. To score a separate test file instead, replace `pool: agent`
# with `path: ./agent_test.jsonl`. See docs/evaluation.md#benchmarks.
name: eval_tool_calls
data:
  pools:
    agent:
      sources: [{kind: file, path: ./agent.jsonl}]
      turns: all
systems:
  original: &model
    kind: serve
    path: Qwen/Qwen3-4B-Instruct-2507
    max_model_len: 16384
  specialist: {<<: *model, path: ./runs/specialist/export}
  recovered: {<<: *model, path: ./runs/recovered/export}
benchmarks:
  tool_calls: {pool: agent}
  no_tool_calls: {pool: agent}
cluster: {nodes: 1, gpus_per_node: 1, exclusive: false, cpus_per_node: 8, memory_per_gpu_gib: 64, memory_per_cpu_gib: 4, time_minutes: 120}
