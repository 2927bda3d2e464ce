# yaml-language-server: $schema=../schemas/run.json
# The overrides that raft_large.yaml applies to the runs of raft.yaml.
steps: 60
data:
  pools:
    refined:
      sources:
        - {kind: file, path: ./runs/raft_refine_large/refined.jsonl, prompt: question, answer: filtered}
    original:
      sources:
        - {kind: file, path: ./runs/raft_refine_large/refined.jsonl, prompt: question, answer: original}
batch: {size: 16}
rollout: {max_tokens: 128}
evaluate:
  every: 10
  heldout:
    general: {prompts: 40}
  answers:
    refined: {prompts: 64}
    original: {prompts: 64}
checkpoint: {every: 20}
