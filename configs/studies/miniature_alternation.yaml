# yaml-language-server: $schema=../schemas/study.json
# Alternating steps against mixed steps with the same prompts and loss weights, without selection.
# Fetch the prompts first, as described in configs/embedded/_real_prompts.yaml.
#
#   megadistill study configs/studies/miniature_alternation.yaml --local --minutes 110
include: _embedded.yaml
name: miniature_alternation
methods:
  mixed: [configs/mopd/weighted_3_1.yaml]
  alternating: [configs/camopd/no_selection_scale_1.yaml]
args:
  - configs/embedded/_medical.yaml
  - configs/embedded/_real_prompts.yaml
  - configs/embedded/_one_core.yaml
  - precision=fp32
  - batch.size=16
  - steps=16
  - evaluate.every=16
  - checkpoint.every=16
  - checkpoint.export=false
seeds: [0, 1, 2]
results_dir: ./runs/figures/miniature_alternation
