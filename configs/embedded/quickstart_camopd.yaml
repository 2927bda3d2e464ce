# yaml-language-server: $schema=../schemas/run.json
# One cycle of CaMOPD's schedule, starting from the model that `tools/quickstart.sh --recover` returns.
include: _quickstart.yaml
name: quickstart_camopd
steps: 4
student:
  path: ./runs/quickstart_recover/model
  precision: fp32  # In bf16, most of these small updates would be rounded away.
teachers:
  general: {path: HuggingFaceTB/SmolLM2-135M-Instruct@12fd25f77366fa6b3b4b768ec3050bf629380bac}
  domain: {path: ./runs/quickstart_specialist/export}
algorithm:
  kind: camopd
  schedule: {general: 3, domain: 1}
  general: {pool: general, teacher: general, mass: 0.8, scale: 2.0}
  domain: {pool: medical, teacher: domain, mass: 0.8, scale: 1.0}
# That model is already close to both teachers, so a higher rate adds more noise than it removes.
optimizer: {lr: 1.5e-5}
# One engine on both cores, because each engine holds its own copy of the model and of vLLM.
rollout: {max_tokens: 32, engines: 1, threads: 2, max_num_seqs: 16, timeout_s: 3600}
checkpoint: {every: 4, keep: 1}
cluster: {nodes: 1, gpus_per_node: 0, rollout_nodes: 0, time_minutes: 720}
