# yaml-language-server: $schema=../schemas/run.json
# A general teacher and two specialists. Every fourth step trains on one of the two domains. The role-play teacher
# is the 4B model of camopd/roleplay.yaml. It never thinks, so this run turns the other models' thinking off.
include: ../camopd/medical.yaml
name: mopd_three_teachers
teachers:
  roleplay: {path: "cache:qwen3-4b-coser", chat_template: own}
algorithm:
  kind: mopd
  branches:
    general: {pool: general, teacher: general, role: recover, mass: 0.8, scale: 2.0}
    medical: {pool: medical, teacher: domain, role: preserve, mass: 0.8}
    roleplay: {pool: roleplay, teacher: roleplay, role: preserve, mass: 0.8}
  schedule: {kind: cycle, order: [general, general, general, medical, general, general, general, roleplay]}
data:
  enable_thinking: false
  pools:
    roleplay:
      sources: [{kind: file, path: ./data/coser_prompts_10k.jsonl, prompt: messages}]
