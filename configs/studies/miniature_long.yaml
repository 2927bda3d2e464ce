# yaml-language-server: $schema=../schemas/study.json
# Where the curves of miniature.yaml end: vanilla MOPD and CaMOPD for 32 steps in place of 16, measured on the way.
# embedded/_real_prompts.yaml says how to get the prompts.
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
figures: results/studies/miniature_long
