# yaml-language-server: $schema=../schemas/run.json
# All of RAFT: the run of raft_default.yaml, on the answers that refine.yaml refined.
include: raft_default.yaml
name: long_answers_raft_refined
data:
  pools:
    medical: {sources: [{kind: file, path: ./data/medquad_facts/train_refined.jsonl}]}
