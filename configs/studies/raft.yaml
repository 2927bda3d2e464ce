# yaml-language-server: $schema=../schemas/study.json
# RAFT's ablation grid: objective, loss balance and training data. All 32 cells share one
# refinement.
name: raft
before:
  refine: {command: refine, config: configs/refine/raft_medical.yaml, resources: {gpus_per_node: 0, time_minutes: 120, exclusive: false, memory_gib: 8}}
methods:
  raft: [configs/raft/llama32_3b.yaml]
factors:
  objective:
    sft: [configs/raft/_objective_sft.yaml]
    sft-opd: [configs/raft/_objective_opd.yaml]
    sft-acopd: []
    acopd: [configs/raft/_objective_acopd.yaml]
  balance:
    own: []
    "0.1": [configs/raft/_balance_01.yaml]
    "1": [configs/raft/_balance_1.yaml]
  data:
    raw: [configs/raft/_data_raw.yaml]
    rewrite: [configs/raft/_data_rewrite.yaml]
    filtered: [configs/raft/_data_filtered.yaml]
    fused: []
without:
  - {objective: sft, balance: "0.1"}
  - {objective: sft, balance: "1"}
  - {objective: acopd, balance: "0.1"}
  - {objective: acopd, balance: "1"}
trade: [general/forward_kl, original/nll]
