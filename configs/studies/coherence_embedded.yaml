# yaml-language-server: $schema=../schemas/study.json
# Gradients of SmolLM2-135M, as in Section 4.4 of the CaMOPD paper: does selection make
# gradients more coherent, and do the branches conflict? It uses one seed, 32 samples per branch,
# and the first eight steps, during which the gap falls. Fetch the prompts first, as described in
# configs/embedded/_real_prompts.yaml.
#
#   megadistill study configs/studies/coherence_embedded.yaml --local --minutes 110
include: ../clusters/_local.yaml
name: coherence_embedded
before:
  model: {command: download, resources: {exclusive: false, memory_gib: 6}}
  specialist: {command: train, config: configs/embedded/sft_medical.yaml, needs: [model]}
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
  - evaluate.gradients.every=4
  - evaluate.gradients.prompts=32
  - checkpoint.every=8
  - checkpoint.export=false
concurrency: 1
seeds: [0]
results_dir: ./runs/figures/coherence_embedded
