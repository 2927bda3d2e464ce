# yaml-language-server: $schema=../schemas/study.json
# raft_settings.yaml on a CPU, with SmolLM2-135M.
#
#   megadistill study configs/studies/raft_settings_embedded.yaml --local --minutes 110
include: [raft_settings.yaml, _raft_embedded.yaml]
name: raft_settings_embedded
factors:
  setting:
    tau-0: ["data.pools.refined.sources=[{kind: file, path: ./runs/raft_refine_embedded/refined.jsonl, prompt: question, answer: rewrite}]"]
    tau-1: ["data.pools.refined.sources=[{kind: file, path: ./runs/raft_refine_embedded/refined.jsonl, prompt: question, answer: original}]"]
results_dir: ./runs/figures/raft_settings_embedded
