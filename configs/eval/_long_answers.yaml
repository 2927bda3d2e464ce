# yaml-language-server: $schema=../schemas/eval.json
# The test of the long-answer study: all IF-Eval prompts, and the 100 trained facts in a wording that no run has seen.
device: cpu
benchmarks:
  ifeval: {max_tokens: 256}
  key_terms: {path: ./data/medquad_facts/test.jsonl, max_tokens: 128}
shards: {count: 2, concurrency: 2, block: 320}
