# yaml-language-server: $schema=../schemas/study.json
# raft.yaml on a CPU, with SmolLM2-135M.
#
#   megadistill study configs/studies/raft_embedded.yaml --local --minutes 110
include: [raft.yaml, _raft_embedded.yaml]
name: raft_embedded_study
factors:
  data:
    raw: ["data.pools.refined.sources=[{kind: file, path: ./runs/raft_refine_embedded/refined.jsonl, prompt: question, answer: original}]"]
    rewrite: ["data.pools.refined.sources=[{kind: file, path: ./runs/raft_refine_embedded/refined.jsonl, prompt: question, answer: rewrite}]"]
    filtered: []
without:
  - {objective: sft, balance: "0.1"}
  - {objective: sft, balance: "1"}
  - {objective: acopd, balance: "0.1"}
  - {objective: acopd, balance: "1"}
  - {data: fused}
results_dir: ./runs/figures/raft_embedded
