# yaml-language-server: $schema=../schemas/study.json
# CaMOPD as in miniature.yaml, with the general branch's loss scaled by 1 or 2. Gradient clipping is
# off, because it would cancel the scale. Fetch the prompts first, as described in
# configs/embedded/_real_prompts.yaml.
#
#   megadistill study configs/studies/miniature_scale.yaml --local --minutes 110
include: _embedded.yaml
name: miniature_scale
methods:
  scale-1: [configs/camopd/medical.yaml, algorithm.general.scale=1.0]
  scale-2: [configs/camopd/medical.yaml, algorithm.general.scale=2.0]
args:
  - configs/embedded/_medical.yaml
  - configs/embedded/_real_prompts.yaml
  - configs/embedded/_one_core.yaml
  - batch.size=16
  - steps=16
  - optimizer.clip_grad=0
  - evaluate.every=16
  - checkpoint.every=16
  - checkpoint.export=false
seeds: [0, 1, 2, 3, 4]
results_dir: results/studies/miniature_scale
