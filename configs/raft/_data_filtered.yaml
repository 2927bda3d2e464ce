# yaml-language-server: $schema=../schemas/run.json
# Trains on the rewrites that passed the filter. Merge it over a run of RAFT's second stage.
data:
  pools:
    refined:
      sources: [{kind: file, path: ./runs/raft_medical_refine/refined.jsonl, prompt: question, answer: filtered}]
