# yaml-language-server: $schema=../schemas/run.json
# Recovers the model of specialist.yaml from prompts alone, as ../long_answers/replayed.yaml does for text.
include: specialist.yaml
name: images_replayed
steps: 30
student: {path: ./runs/images_specialist/export}
teachers:
  general: {path: HuggingFaceTB/SmolVLM-256M-Instruct}
  domain: {path: ./runs/images_specialist/export}
algorithm:
  kind: mopd
  branches:
    general: {pool: general, teacher: general, fixed: {generate: {}}}
    domain: {pool: domain, teacher: domain, role: preserve, fixed: {generate: {temperature: 0}}}
  loss: {kind: forward_kl}
data:
  pools:
    general: {sources: [{kind: file, path: ./data/shapes/general.jsonl}]}
batch: {size: 12}
optimizer: {lr: 1.0e-4}
rollout: {max_tokens: 24, max_num_seqs: 32}
