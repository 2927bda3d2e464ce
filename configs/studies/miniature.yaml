# yaml-language-server: $schema=../schemas/study.json
# The six-method comparison in results/studies/README.md: SmolLM2-135M on published prompts, with five
# seeds. A run takes about ten minutes on two cores. Fetch the prompts first, as described in
# configs/embedded/_real_prompts.yaml.
#
#   megadistill study configs/studies/miniature.yaml --local --minutes 110
include: main_embedded.yaml
name: miniature
before:
  merge:
    args: [merge, HuggingFaceTB/SmolLM2-135M-Instruct@12fd25f77366fa6b3b4b768ec3050bf629380bac, "cache:smollm2-135m-medical", ./runs/merged_miniature]
methods:
  merged: [configs/mopd/medical.yaml, student.path=./runs/merged_miniature, steps=1, optimizer.lr=1.0e-12]
without: [{method: without-selection-2}, {method: relaxed-opd}, {method: selectkd}, {method: d3-mopd}]
args:
  - configs/embedded/_medical.yaml
  - configs/embedded/_real_prompts.yaml
  - batch.size=16
  - steps=16
  - evaluate.every=16
  - checkpoint.every=16
  - checkpoint.export=false
seeds: [0, 1, 2, 3, 4]
results_dir: ./runs/figures/miniature
