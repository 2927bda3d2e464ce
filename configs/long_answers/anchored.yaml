# yaml-language-server: $schema=../schemas/run.json
# Anchored fine-tuning: SFT on the medical rows, plus forward KL to the base model on its own answers to general prompts.
# The base model writes those once, before the first step. The general prompts are model-written and unreviewed.
include: [_run.yaml, _compared.yaml]
name: long_answers_anchored
steps: 75
student: {path: HuggingFaceTB/SmolLM2-135M-Instruct@12fd25f77366fa6b3b4b768ec3050bf629380bac}
algorithm:
  kind: mopd
  branches:
    domain: {pool: medical, role: preserve, fixed: {loss: {kind: cross_entropy}}}
    general: {pool: general, teacher: general, fixed: {generate: {}, loss: {kind: forward_kl}}}
  schedule: {kind: mixed, shares: {domain: 2, general: 1}}
data:
  pools:
    general: {sources: [{kind: file, path: "packaged:calibration_prompts", ignore: [kind]}]}
batch: {size: 24}
optimizer: {lr: 4.5e-4, warmup_steps: 3, decay: cosine}
rollout: {max_num_seqs: 64}
