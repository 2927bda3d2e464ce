# yaml-language-server: $schema=../schemas/study.json
# Vanilla MOPD and CaMOPD as in miniature.yaml, at half, once and twice its learning rate. Fetch the
# prompts first, as described in configs/embedded/_real_prompts.yaml.
#
#   megadistill study configs/studies/miniature_rates.yaml --local --minutes 110
include: _embedded.yaml
name: miniature_rates
methods:
  vanilla: [configs/mopd/medical.yaml]
  camopd: [configs/camopd/medical.yaml]
factors:
  lr:
    half: [optimizer.lr=5.0e-5]
    same: [optimizer.lr=1.0e-4]
    twice: [optimizer.lr=2.0e-4]
tuned: lr
args:
  - configs/embedded/_medical.yaml
  - configs/embedded/_real_prompts.yaml
  - configs/embedded/_one_core.yaml
  - batch.size=16
  - steps=16
  - evaluate.every=16
  - checkpoint.every=16
  - checkpoint.export=false
seeds: [0, 1, 2, 3, 4]
results_dir: results/studies/miniature_rates
