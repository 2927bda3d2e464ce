# yaml-language-server: $schema=../schemas/run.json
# CaMOPD for the paper's 120 steps, with its schedule, selection and scales, on a 135M specialist. The general
# prompts are model-written and unreviewed.
include: [_run.yaml, _compared.yaml]
name: long_answers_camopd
steps: 120
student: {path: ./runs/long_answers_specialist/export}
teachers:
  domain: {path: ./runs/long_answers_specialist/export}
algorithm:
  kind: camopd
  schedule: {general: 3, domain: 1}
  selection: rollout  # In fp32, the engine agrees with the trainer, so this only saves a forward pass.
  general: {pool: general, teacher: general, mass: 0.8, scale: 2.0}
  domain: {pool: medical, teacher: domain, mass: 0.8, scale: 1.0}
data:
  pools:
    general: {sources: [{kind: file, path: "packaged:calibration_prompts", ignore: [kind]}]}
batch: {size: 12}
optimizer: {lr: 5.0e-5, warmup_steps: 2, decay: cosine}
