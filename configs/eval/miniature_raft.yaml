# yaml-language-server: $schema=../schemas/eval.json
# IF-Eval for the students of configs/studies/miniature_raft.yaml. results/studies/README.md#if-eval shows
# how to train them.
include: _miniature.yaml
name: eval_miniature_raft
systems:
  sft-original: &small
    kind: serve
    path: ./runs/students/miniature_raft/runs/sft-original-kept-s0/export
    max_model_len: 1024
    engine: {max_num_seqs: 192, kv_cache_gib: 4}
  sft-refined: {<<: *small, path: ./runs/students/miniature_raft/runs/sft-refined-kept-s0/export}
  raft-original: {<<: *small, path: ./runs/students/miniature_raft/runs/raft-original-kept-s0/export}
  raft-refined: {<<: *small, path: ./runs/students/miniature_raft/runs/raft-refined-kept-s0/export}
baseline: sft-original
