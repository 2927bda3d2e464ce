# yaml-language-server: $schema=../schemas/study.json
# RAFT's hyperparameters, varied one at a time from their defaults: the temperature T (1.5), top K
# (512), the moving averages' decay beta (0.9) and the filter threshold tau (0.8). A tau of 0 keeps
# every rewrite, and a tau of 1 keeps none.
name: raft_settings
before:
  refine: {command: refine, config: configs/refine/raft_medical.yaml, resources: {gpus_per_node: 0, time_minutes: 120, exclusive: false, memory_gib: 8}}
methods:
  raft: [configs/raft/llama32_3b.yaml, configs/raft/_data_filtered.yaml]
factors:
  setting:
    default: []
    T-1: [algorithm.temperature=1.0]
    T-1.2: [algorithm.temperature=1.2]
    T-1.8: [algorithm.temperature=1.8]
    K-64: [algorithm.top_k=64]
    K-2048: [algorithm.top_k=2048]
    beta-0.5: [algorithm.beta=0.5]
    beta-0.99: [algorithm.beta=0.99]
    tau-0: [configs/raft/_data_rewrite.yaml]
    tau-1: [configs/raft/_data_raw.yaml]
trade: [general/forward_kl, original/nll]
