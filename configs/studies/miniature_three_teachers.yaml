# yaml-language-server: $schema=../schemas/study.json
# One general teacher and two specialists, with mixed or alternating steps. The student starts as
# the average of the specialists. Fetch the prompts first, as described in
# configs/embedded/_real_prompts.yaml and _roleplay_prompts.yaml.
#
#   megadistill study configs/studies/miniature_three_teachers.yaml --local --minutes 110
include: ../clusters/_local.yaml
name: miniature_three_teachers
before:
  model: {command: download, resources: {exclusive: false, memory_gib: 6}}
  medical: {command: train, config: configs/embedded/sft_medical.yaml, needs: [model]}
  roleplay: {command: train, config: configs/embedded/sft_roleplay.yaml, needs: [model]}
  merge:
    command: convert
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
  - teachers.roleplay.chat_template=null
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
results_dir: ./runs/figures/miniature_three_teachers
