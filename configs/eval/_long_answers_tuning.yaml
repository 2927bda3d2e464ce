# yaml-language-server: $schema=../schemas/eval.json
# The scores by which the long-answer study's settings are chosen. They use neither IF-Eval nor the test's wording.
device: cpu
benchmarks:
  probe_format: {limit: 200}
  key_terms: {path: ./data/medquad_facts/validation.jsonl, max_tokens: 128}
shards: {count: 1, concurrency: 1, block: 300}
