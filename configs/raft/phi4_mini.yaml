# yaml-language-server: $schema=../schemas/run.json
# RAFT's second stage on Phi-4-mini-instruct, within the 4,096 tokens of its original context. Its answers come from
#   megadistill refine configs/refine/raft_medical.yaml name=raft_phi4_refine rewrite.model=microsoft/Phi-4-mini-instruct
include: llama32_3b.yaml
name: raft_phi4_mini
student: {path: microsoft/Phi-4-mini-instruct}
teachers:
  original: {path: microsoft/Phi-4-mini-instruct}
data:
  pools:
    refined:
      sources: [{kind: file, path: ./runs/raft_phi4_refine/refined.jsonl, prompt: question, answer: answer}]
    original:
      sources: [{kind: file, path: ./runs/raft_phi4_refine/refined.jsonl, prompt: question, answer: original}]
    fused:
      sources: [{kind: file, path: ./runs/raft_phi4_refine/refined.jsonl, prompt: question, answer: answer}]
