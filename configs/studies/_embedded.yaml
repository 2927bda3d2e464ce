# yaml-language-server: $schema=../schemas/study.json
# Include this after a study to run it on a CPU with SmolLM2-135M. The small models are built once.
# Runs execute one at a time, because each needs 20 GB of memory.
include: ../clusters/_local.yaml
before:
  model: {command: download, resources: {exclusive: false, memory_gib: 6}}
  specialist: {command: train, config: configs/embedded/sft_medical.yaml, needs: [model]}
args: [configs/embedded/_medical.yaml, steps=30, checkpoint.every=10, checkpoint.keep=1, checkpoint.export=false]
concurrency: 1
