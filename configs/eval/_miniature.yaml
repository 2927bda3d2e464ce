# yaml-language-server: $schema=../schemas/eval.json
# Shared settings for the IF-Eval results in results/studies/README.md: all prompts, with answers of up to
# 512 tokens, on a CPU.
device: cpu
benchmarks:
  ifeval: {max_tokens: 512}
shards: {concurrency: 2, block: 64}
cluster: {partition: main, exclusive: false, cpus_per_node: 1, memory_per_cpu_gib: 4, time_minutes: 120, signal_seconds: 60}
