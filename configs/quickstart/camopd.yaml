# yaml-language-server: $schema=../schemas/run.json
# The Slurm job of tools/quickstart.sh: CaMOPD with the paper's schedule, selection and scales, for two CPU cores.
include: _run.yaml
name: quickstart_job
steps: 32
student: {path: ./runs/quickstart_medical/export}
teachers:
  general: {path: HuggingFaceTB/SmolLM2-135M-Instruct@12fd25f77366fa6b3b4b768ec3050bf629380bac}
  domain: {path: ./runs/quickstart_medical/export}
algorithm:
  kind: camopd
  schedule: {general: 3, domain: 1}
  selection: rollout  # In fp32, the engine agrees with the trainer, so this only saves a forward pass.
  # The paper estimates the reverse KL from the sampled tokens alone, which is noisy in a batch of 8 instead of 512.
  loss: {kind: forward_kl}
  general: {pool: general, teacher: general, mass: 0.8, scale: 2.0}
  # Three quarters of the domain prompts train on their reference answers.
  domain: {pool: medical, teacher: domain, mass: 0.8, scale: 1.0, fixed: {share: 0.75, loss: {kind: cross_entropy}}}
data:
  # The short prompt limit, which keeps the job quick, leaves out the longest 9% of the general prompts.
  max_dropped_fraction: 0.1
  pools:
    general: {sources: [{kind: file, path: "packaged:calibration_prompts", ignore: [kind]}]}
optimizer: {lr: 1.0e-4, warmup_steps: 1, decay: linear}
rollout: {max_tokens: 48, engines: 1, threads: 2, max_num_seqs: 16, timeout_s: 3600}
evaluate:
  every: 8
  heldout:
    general: {pool: general, teacher: general, prompts: 8, max_tokens: 32}
checkpoint: {every: 32, keep: 1}
