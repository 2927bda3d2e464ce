# yaml-language-server: $schema=../schemas/run.json
# Trains on the original answers. Merge it over a run of RAFT's second stage.
data:
  pools:
    refined:
      sources: [{kind: file, path: ./runs/raft_medical_refine/refined.jsonl, prompt: question, answer: original}]
