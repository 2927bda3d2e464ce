# yaml-language-server: $schema=../schemas/study.json
# Vanilla MOPD and CaMOPD as in miniature.yaml, but with a role-play specialist. Fetch the prompts
# first, as described in configs/embedded/_real_prompts.yaml and _roleplay_prompts.yaml.
#
#   megadistill study configs/studies/miniature_roleplay.yaml --local --minutes 110
include: ../clusters/_local.yaml
name: miniature_roleplay
before:
  model: {command: prepare-model, resources: {exclusive: false, memory_gib: 6}}
  specialist: {command: train, config: configs/embedded/sft_roleplay.yaml, needs: [model]}
methods:
  vanilla: [configs/mopd/medical.yaml, algorithm.branches.domain.pool=roleplay]
  camopd: [configs/camopd/roleplay.yaml]
args:
  - configs/embedded/_roleplay.yaml
  - configs/embedded/_one_core.yaml
  - precision=fp32
  - batch.size=16
  - steps=16
  - evaluate.every=16
  - checkpoint.every=16
  - checkpoint.export=false
concurrency: 1
seeds: [0, 1, 2, 3, 4]
results_dir: results/studies/miniature_roleplay
