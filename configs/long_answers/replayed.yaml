# yaml-language-server: $schema=../schemas/run.json
# Replayed recovery: forward KL to the base model on its answers to general prompts, and cross-entropy on the specialist's
# answers to the domain's. Both write them once, before the first step, so the pools need only prompts.
include: [_run.yaml, _compared.yaml]
name: long_answers_replayed
steps: 60
student: {path: ./runs/long_answers_specialist/export}
teachers:
  domain: {path: ./runs/long_answers_specialist/export}
algorithm:
  kind: mopd
  branches:
    general: {pool: general, teacher: general, fixed: {generate: {max_tokens: 64}}}
    domain: {pool: medical, teacher: domain, role: preserve, fixed: {generate: {temperature: 0}, loss: {kind: cross_entropy}}}
  loss: {kind: forward_kl}
data:
  pools:
    general: {sources: [{kind: file, path: "packaged:calibration_prompts", ignore: [kind]}]}
batch: {size: 24}
optimizer: {lr: 3.0e-4, warmup_steps: 3, decay: cosine}
rollout: {max_tokens: 128, max_num_seqs: 64}
