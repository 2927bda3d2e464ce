# yaml-language-server: $schema=../schemas/study.json
# A general model and two specialists at once. The student begins as the mean of the specialists, and shall recover
# general ability and keep both domains, with branches mixed in every step or one after another.
# embedded/_real_prompts.yaml and _roleplay_prompts.yaml say how to get the prompts.
#
#   megadistill study configs/studies/miniature_three_teachers.yaml --local --minutes 110
include: ../clusters/_local.yaml
name: miniature_three_teachers
before:
  model: {verb: prepare-model, resources: {exclusive: false, memory_gib: 6}}
  medical: {verb: train, config: configs/embedded/sft_medical.yaml, needs: [model]}
  roleplay: {verb: train, config: configs/embedded/sft_roleplay.yaml, needs: [model]}
  merge:
    verb: convert
    args: [merge, "cache:smollm2-135m-medical", "cache:smollm2-135m-roleplay", ./runs/merged_specialists]
    needs: [medical, roleplay]
methods:
  mixed: [configs/mopd/three_teachers.yaml, "algorithm.schedule={kind: mixed}"]
  decoupled: [configs/mopd/three_teachers.yaml]
args:
  - configs/embedded/_medical.yaml
  - configs/embedded/_real_prompts.yaml
  - configs/embedded/_roleplay_prompts.yaml
  - student.path=./runs/merged_specialists
  - teachers.roleplay.path=cache:smollm2-135m-roleplay
  - "evaluate.heldout.roleplay={pool: roleplay, teacher: roleplay, prompts: 48, max_tokens: 40}"
  - configs/embedded/_one_core.yaml
  - precision=fp32
  - batch.size=16
  - steps=16
  - evaluate.every=16
  - checkpoint.every=16
  - checkpoint.export=false
concurrency: 1
seeds: [0]
figures: results/studies/miniature_three_teachers
