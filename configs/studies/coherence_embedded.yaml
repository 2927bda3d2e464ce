# yaml-language-server: $schema=../schemas/study.json
# CaMOPD's section 4.4 on SmolLM2-135M: how coherent the gradients of each branch are, whether selection gains more than
# its size explains, and whether the branches oppose each other; within the eight steps in which the gap falls.
# 32 samples a branch, one seed.
# embedded/_real_prompts.yaml says how to get the prompts.
#
#   megadistill study configs/studies/coherence_embedded.yaml --local --minutes 110
include: ../clusters/_local.yaml
name: coherence_embedded
before:
  model: {verb: prepare-model, resources: {exclusive: false, memory_gib: 6}}
  specialist: {verb: train, config: configs/embedded/sft_medical.yaml, needs: [model]}
methods:
  vanilla: [configs/mopd/medical.yaml]
  camopd: [configs/camopd/medical.yaml]
args:
  - configs/embedded/_medical.yaml
  - configs/embedded/_real_prompts.yaml
  - configs/embedded/_one_core.yaml
  - precision=fp32
  - batch.size=16
  - steps=8
  - evaluate.every=8
  - evaluate.probe.every=4
  - evaluate.probe.prompts=32
  - checkpoint.every=8
  - checkpoint.export=false
concurrency: 1
seeds: [0]
figures: results/studies/coherence
