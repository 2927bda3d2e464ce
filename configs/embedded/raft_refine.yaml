# yaml-language-server: $schema=../schemas/refine.json
# RAFT's first stage on CPUs, with the packaged questions (model-written and unreviewed), a small instruct model and
# the MiniLM encoder. The same small model fuses and judges, so its scores show only that the pipeline works. It
# would not write a score unaided, so the judge's output is constrained to one. A larger `rewrite.model`, such
# as SmolLM2-1.7B-Instruct, gives better answers.
name: raft_refine_embedded
device: cpu
input: {path: "packaged:health_answers"}
shards: {count: 2, concurrency: 2, block: 16}
rewrite:
  model: HuggingFaceTB/SmolLM2-135M-Instruct@12fd25f77366fa6b3b4b768ec3050bf629380bac
  max_prompt_tokens: 512
  max_tokens: 192
engine: {max_num_seqs: 32, threads: 1}
models:
  small_fuser: &small
    kind: serve
    path: HuggingFaceTB/SmolLM2-135M-Instruct@12fd25f77366fa6b3b4b768ec3050bf629380bac
    max_model_len: 1536
    engine: {max_num_seqs: 32, threads: 1}
    concurrency: 32
  small_judge:
    <<: *small
    extra_body: {structured_outputs: {regex: '<score>(0\.[0-9]|1\.0)</score>'}}
fusion:
  model: small_fuser
  judges: [small_judge]
  max_tokens: 192
  judge_max_tokens: 24
diagnose: {sample: 48, base_max_tokens: 96, examples: 4}
