# yaml-language-server: $schema=../schemas/eval.json
# Students of docs/studies/miniature.md on the whole of IF-Eval, with answers of up to 512 tokens. A study keeps figures, not
# weights; one of its runs is made again with them by
#
#   megadistill train configs/camopd/medical.yaml configs/embedded/_medical.yaml configs/embedded/_real_prompts.yaml \
#     batch.size=16 steps=16 evaluate.every=16 checkpoint.every=16 seed=4 runs_dir=./runs/miniature_students name=camopd
#
# and the merged weights are the study's own.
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
  vanilla: {<<: *small, path: ./runs/miniature_students/vanilla/export}
  camopd: {<<: *small, path: ./runs/miniature_students/camopd/export}
  gkd: {<<: *small, path: ./runs/miniature_students/gkd/export}
baseline: medical_sft
