# RAFT's refinement of the facts. The student is too small to rewrite them, so a larger model rewrites, fuses and judges.
name: methods_refine
input: {path: ./data/tofu_train.jsonl, prompt: question, answer: answer}
shards: {count: 1, concurrency: 1, block: 32}
rewrite: {model: HuggingFaceTB/SmolLM2-360M-Instruct, max_prompt_tokens: 512, max_tokens: 64}
models:
  fuser: &larger
    kind: serve
    path: HuggingFaceTB/SmolLM2-360M-Instruct
    max_model_len: 1536
  judge:
    <<: *larger
    extra_body: {structured_outputs: {regex: '<score>(0\.[0-9]|1\.0)</score>'}}
fusion: {model: fuser, judges: [judge], max_tokens: 64, judge_max_tokens: 24}
diagnose: null
