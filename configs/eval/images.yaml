# yaml-language-server: $schema=../schemas/eval.json
# Compares the three models of configs/images/ on pictures that none of them has seen.
name: images_eval
device: cpu
systems:
  base: &small
    kind: serve
    path: HuggingFaceTB/SmolVLM-256M-Instruct
    precision: fp32
    max_model_len: 256
    max_image_tokens: 64
    engine: {max_num_seqs: 40}
  specialist: {<<: *small, path: ./runs/images_specialist/export}
  recovered: {<<: *small, path: ./runs/images_replayed/export}
benchmarks:
  colors: {kind: key_terms, path: ./data/shapes/test_colors.jsonl, max_tokens: 24}
  depots: {kind: key_terms, path: ./data/shapes/test_depots.jsonl, max_tokens: 24}
shards: {count: 1}
