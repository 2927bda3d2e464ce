# yaml-language-server: $schema=../schemas/eval.json
# IF-Eval for the students of configs/studies/miniature_three_teachers.yaml.
# results/studies/README.md#if-eval shows how to train them.
include: _miniature.yaml
name: eval_miniature_three_teachers
systems:
  mixed: &small
    kind: serve
    path: ./runs/students/miniature_three_teachers/runs/mixed-kept-s0/export
    max_model_len: 1024
    engine: {max_num_seqs: 192, kv_cache_gib: 4}
  decoupled: {<<: *small, path: ./runs/students/miniature_three_teachers/runs/decoupled-kept-s0/export}
baseline: mixed
