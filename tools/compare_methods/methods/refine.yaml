# RAFT's refinement of the facts. The student is too small to rewrite them, so a larger model rewrites, fuses and judges.
name: methods_refine
input: {path: ./data/tofu_train.jsonl}
shards: {count: 1, concurrency: 1, block: 32}
rewrite:
  model: &model HuggingFaceTB/SmolLM2-360M-Instruct@a10cc1512eabd3dde888204e902eca88bddb4951
  precision: fp32
  max_prompt_tokens: 512
  max_tokens: 64
models:
  fuser: &larger
    kind: serve
    path: *model
    precision: fp32
    max_model_len: 1536
  judge:
    <<: *larger
    extra_body: {structured_outputs: {regex: '<score>(0\.[0-9]|1\.0)</score>'}}
fusion:
  model: fuser
  judges: [judge]
  # Given the packaged prompt, this model comments on the two answers instead of fusing them.
  template: tools/compare_methods/methods/fuse.txt
  temperature: 0.3
  max_tokens: 64
  judge_max_tokens: 24
diagnose: null
