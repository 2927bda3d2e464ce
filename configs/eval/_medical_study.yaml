# yaml-language-server: $schema=../schemas/eval.json
# The benchmarks of configs/studies/paper_medical.yaml, which supplies the systems.
benchmarks:
  ifeval: {}
  medqa: {path: hub}
  medxpertqa: {path: hub}
shards: {count: 8, concurrency: 16, block: 32}
cluster: {nodes: 1, gpus_per_node: 1, exclusive: false, cpus_per_node: 8, memory_per_gpu_gib: 64, memory_per_cpu_gib: 4, time_minutes: 480}
