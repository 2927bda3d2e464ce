# yaml-language-server: $schema=../schemas/study.json
# RAFT's two parts on SmolLM2-135M, five seeds: answers that a larger model has rewritten, in place of the original ones, and
# RAFT's objective in place of SFT. In parts; one that has its figures is not run again:
#
#   megadistill study configs/studies/miniature_raft.yaml --local --minutes 110
include: ../clusters/_local.yaml
name: miniature_raft
before:
  model: {verb: prepare-model, resources: {exclusive: false, memory_gib: 6}}
methods:
  sft: [configs/embedded/raft_refined_sft.yaml]
  raft: [configs/embedded/raft_refined.yaml]
args: [configs/embedded/_raft_answers.yaml, checkpoint.every=18, checkpoint.keep=1, checkpoint.export=false]
factors:
  answers:
    original: ["data.pools.refined.sources=[{kind: file, path: docs/studies/miniature_raft/refined.jsonl, prompt: question, answer: original}]"]
    refined: []
concurrency: 1
seeds: [0, 1, 2, 3, 4]
trade: [general/forward_kl, original/nll]
figures: results/studies/miniature_raft
