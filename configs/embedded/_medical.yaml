# yaml-language-server: $schema=../schemas/run.json
# Models, data and sizes of the medical run on CPUs. Merge it over a full-size configuration to try that
# configuration's method at a small scale:
#
#   megadistill train configs/mopd/relaxed_opd.yaml configs/embedded/_medical.yaml name=relaxed_embedded
include: _models.yaml
steps: 10
student: {path: "cache:smollm2-135m-medical"}
teachers:
  general: {path: HuggingFaceTB/SmolLM2-135M-Instruct@12fd25f77366fa6b3b4b768ec3050bf629380bac}
  domain: {path: "cache:smollm2-135m-medical"}
data: {enable_thinking: null}
batch: {size: 24, micro_batch_tokens: 1024}
optimizer: {lr: 1.0e-4}
parallel: {tp: 1, dp: 2, sequence_parallel: false, recompute: none}
rollout:
  max_tokens: 48
  max_num_seqs: 16
  dispatch: round_robin  # deterministic
  # Two single-threaded engines keep two cores busy without waiting for each other.
  engines: 2
  tp: 1
  threads: 1
  timeout_s: 3600
evaluate:
  every: 5
  heldout:
    general: {pool: general, teacher: general, prompts: 20, max_tokens: 40}
    domain: {pool: medical, teacher: domain, prompts: 12, max_tokens: 40}
checkpoint: {every: 5, keep: 2}
cluster: {nodes: 1, gpus_per_node: 0, rollout_nodes: 0, time_minutes: 720}
