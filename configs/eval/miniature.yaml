# yaml-language-server: $schema=../schemas/eval.json
# IF-Eval for the students of configs/studies/miniature.yaml. results/studies/README.md#if-eval shows how
# to train them.
include: _miniature.yaml
name: eval_miniature
systems:
  instruct: &small
    kind: serve
    path: HuggingFaceTB/SmolLM2-135M-Instruct@12fd25f77366fa6b3b4b768ec3050bf629380bac
    max_model_len: 1024
    engine: {max_num_seqs: 64}
  medical_sft: {<<: *small, path: "cache:smollm2-135m-medical"}
  merged: {<<: *small, path: ./runs/merged_miniature}
  vanilla: {<<: *small, path: ./runs/students/miniature/runs/vanilla-kept-s4/export}
  camopd: {<<: *small, path: ./runs/students/miniature/runs/camopd-kept-s4/export}
  gkd: {<<: *small, path: ./runs/students/miniature/runs/gkd-kept-s4/export}
baseline: medical_sft
