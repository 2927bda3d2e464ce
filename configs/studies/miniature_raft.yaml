# yaml-language-server: $schema=../schemas/study.json
# RAFT's two parts on SmolLM2-135M, with five seeds: original or refined answers, and SFT or RAFT's
# objective. Runs with stored results are skipped.
#
#   megadistill study configs/studies/miniature_raft.yaml --local --minutes 110
include: ../clusters/_local.yaml
name: miniature_raft
before:
  model: {command: prepare-model, resources: {exclusive: false, memory_gib: 6}}
methods:
  sft: [configs/embedded/raft_refined_sft.yaml]
  raft: [configs/embedded/raft_refined.yaml]
args: [configs/embedded/_raft_answers.yaml, checkpoint.every=18, checkpoint.keep=1, checkpoint.export=false]
factors:
  answers:
    # docs/studies is a link to results/studies. Keep this spelling: the path is part of a run's
    # identity, so existing runs and stored results depend on it.
    original: ["data.pools.refined.sources=[{kind: file, path: docs/studies/miniature_raft/refined.jsonl, prompt: question, answer: original}]"]
    refined: []
concurrency: 1
seeds: [0, 1, 2, 3, 4]
trade: [general/forward_kl, original/nll]
results_dir: results/studies/miniature_raft
