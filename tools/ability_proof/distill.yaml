# yaml-language-server: $schema=../../configs/schemas/run.json
# Distills the first fit of Granite on tool calls and languages, with the loss and learning rate of `recover` and a third of
# its batch. The student is a copy of that fit, and the prompts come from the recovery in runs/granite.
name: granite_distilled
steps: 30
precision: fp32
student: {path: runs/granite_first_fit}
teachers:
  general: {path: ibm-granite/granite-4.0-350m, chat_template: own}
  domain: {path: runs/granite_specialist/export}
data:
  max_prompt_tokens: 640
  heldout_fraction: 0.0
  pools:
    general: {sources: [{kind: file, path: "packaged:calibration_prompts", ignore: [kind]}], turns: all}
    domain: {sources: [{kind: file, path: runs/granite/data/domain_train.jsonl}]}
    abilities:
      sources:
        - {kind: file, path: runs/granite/data/ability_tool_calls.jsonl}
        - {kind: file, path: runs/granite/data/ability_language.jsonl}
algorithm:
  kind: mopd
  branches:
    general: {pool: general, teacher: general, role: recover, scale: 0.17}
    abilities: {pool: abilities, teacher: general, role: recover, scale: 0.83}
    domain: {pool: domain, teacher: domain, role: preserve, scale: 2.0}
  schedule: {kind: mixed, shares: {general: 1, abilities: 5, domain: 12}}
  loss: {kind: jsd, beta: 0.5}
batch: {size: 18, micro_batch_tokens: 768, share_prefixes: true}
rollout: {max_tokens: 40, max_num_seqs: 64}
optimizer: {lr: 1.1e-5, warmup_steps: 2, decay: linear}
evaluate: {every: 0}
checkpoint: {every: 10, keep: 1}
log: {wandb: "off"}
