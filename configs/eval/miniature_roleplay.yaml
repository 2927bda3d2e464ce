# yaml-language-server: $schema=../schemas/eval.json
# IF-Eval for the students of configs/studies/miniature_roleplay.yaml. results/studies/README.md#if-eval
# shows how to train them.
include: _miniature.yaml
name: eval_miniature_roleplay
systems:
  specialist: &small
    kind: serve
    path: "cache:smollm2-135m-roleplay"
    max_model_len: 1024
    engine: {max_num_seqs: 192, kv_cache_gib: 4}
  vanilla: {<<: *small, path: ./runs/students/miniature_roleplay/runs/vanilla-kept-s0/export}
  camopd: {<<: *small, path: ./runs/students/miniature_roleplay/runs/camopd-kept-s0/export}
baseline: specialist
