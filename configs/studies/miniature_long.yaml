# yaml-language-server: $schema=../schemas/study.json
# Vanilla MOPD and CaMOPD as in miniature.yaml, but for 32 steps instead of 16. Fetch the prompts
# first, as described in configs/embedded/_real_prompts.yaml.
#
#   megadistill study configs/studies/miniature_long.yaml --local --minutes 110
include: _embedded.yaml
name: miniature_long
methods:
  vanilla: [configs/mopd/medical.yaml]
  camopd: [configs/camopd/medical.yaml]
args:
  - configs/embedded/_medical.yaml
  - configs/embedded/_real_prompts.yaml
  - configs/embedded/_one_core.yaml
  - precision=fp32
  - batch.size=16
  - steps=32
  - evaluate.every=8
  - checkpoint.every=16
  - checkpoint.keep=1
  - checkpoint.export=false
seeds: [0, 1, 2, 3, 4]
results_dir: results/studies/miniature_long
