# yaml-language-server: $schema=../schemas/eval.json
# Checks the long-answer specialist and chooses the weight average, without the test's prompts. Run it once the study's
# `before` stages are done.
name: long_answers_validation
device: cpu
systems:
  base: &small
    kind: serve
    path: HuggingFaceTB/SmolLM2-135M-Instruct@12fd25f77366fa6b3b4b768ec3050bf629380bac
    precision: fp32
    max_model_len: 1024
    engine: {max_num_seqs: 100}
  specialist: {<<: *small, path: ./runs/long_answers_specialist/export}
  average-25: {<<: *small, path: ./runs/long_answers_average_25}
  average-50: {<<: *small, path: ./runs/long_answers_average_50}
  average-75: {<<: *small, path: ./runs/long_answers_average_75}
benchmarks:
  probe_format: {limit: 100}
  key_terms: {path: ./data/medquad_facts/validation.jsonl, max_tokens: 128}
shards: {concurrency: 2, block: 100}
