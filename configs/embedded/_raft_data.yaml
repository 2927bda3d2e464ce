# yaml-language-server: $schema=../schemas/run.json
# The answers that raft_refine.yaml refined, the same records with their original answers, and the general prompts
# that measure forgetting. The refined answers are the filtered rewrites, because this model is too small for fusion.
data:
  max_prompt_tokens: 224
  heldout_fraction: 0.25
  pools:
    refined:
      sources:
        - {kind: file, path: ./runs/raft_refine_embedded/refined.jsonl, prompt: question, answer: filtered}
    original:
      sources:
        - {kind: file, path: ./runs/raft_refine_embedded/refined.jsonl, prompt: question, answer: original}
    general:
      sources:
        - {kind: packaged, name: general}
