# yaml-language-server: $schema=../schemas/study.json
# The main comparison on the paper's medical run: vanilla MOPD, CaMOPD and its ablations, and
# published baselines. The models and prompts must be in place. main_embedded.yaml is the CPU
# version.
#
#   megadistill study configs/studies/main.yaml configs/clusters/_mysite.yaml
#
# `merged` is the average of the two teachers. It takes one step that is too small to change a
# weight, only so that it is measured like the other methods.
name: main
before:
  merge: {command: convert, args: [merge, Qwen/Qwen3-8B, Intelligent-Internet/II-Medical-8B, ./runs/merged_medical]}
methods:
  vanilla: [configs/mopd/medical.yaml]
  camopd: [configs/camopd/medical.yaml]
  without-decoupling: [configs/mopd/mixed_3_1.yaml]
  without-selection-1: [configs/camopd/no_selection_scale_1.yaml]
  without-selection-2: [configs/camopd/no_selection_scale_2.yaml]
  relaxed-opd: [configs/mopd/relaxed_opd.yaml]
  selectkd: [configs/mopd/selectkd.yaml]
  gkd: [configs/mopd/gkd.yaml]
  d3-mopd: [configs/mopd/d3_mopd.yaml]
  merged: [configs/mopd/medical.yaml, student.path=./runs/merged_medical, steps=1, optimizer.lr=1.0e-12]
