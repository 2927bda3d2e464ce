# yaml-language-server: $schema=../schemas/run.json
# RAFT's second stage on SmolLM3-3B with thinking disabled. Its answers come from
#   megadistill refine configs/refine/raft_medical.yaml name=raft_smollm3_refine rewrite.model=HuggingFaceTB/SmolLM3-3B rewrite.enable_thinking=false
include: llama32_3b.yaml
name: raft_smollm3_3b
student: {path: HuggingFaceTB/SmolLM3-3B}
teachers:
  original: {path: HuggingFaceTB/SmolLM3-3B}
data:
  enable_thinking: false
  pools:
    refined:
      sources: [{kind: file, path: ./runs/raft_smollm3_refine/refined.jsonl, prompt: question, answer: answer}]
    original:
      sources: [{kind: file, path: ./runs/raft_smollm3_refine/refined.jsonl, prompt: question, answer: original}]
    fused:
      sources: [{kind: file, path: ./runs/raft_smollm3_refine/refined.jsonl, prompt: question, answer: answer}]
