name: without-decoupling-s1
runs_dir: runs/miniature/runs
seed: 1
steps: 16
device: cpu
precision: bf16
head: auto
student:
  path: cache:smollm2-135m-medical
  precision: null
  lora: null
teachers:
  general:
    path: HuggingFaceTB/SmolLM2-135M-Instruct@12fd25f77366fa6b3b4b768ec3050bf629380bac
    precision: null
  domain:
    path: cache:smollm2-135m-medical
    precision: null
algorithm:
  loss:
    kind: sampled
  tokens:
    kind: all
  advantage:
    floor: null
    reference: null
    scale: 1.0
    baseline: false
    future: false
  importance:
    kind: mask
    low: null
    high: null
    veto: 0.0001
  normalise: sequence
  selection: scored
  kind: mopd
  branches:
    general:
      pool: general
      teacher: general
      role: recover
      mass: null
      scale: 1.0
    domain:
      pool: medical
      teacher: domain
      role: preserve
      mass: null
      scale: 1.0
  schedule:
    shares:
      general: 3.0
      domain: 1.0
    kind: mixed
data:
  pools:
    general:
      sources:
      - kind: packaged
        name: general
      - prompt: question
        answer: null
        options: null
        row: null
        where: {}
        limit: 500
        kind: file
        path: ./data/gsm8k_train.jsonl
      template: plain
    medical:
      sources:
      - prompt: question
        answer: null
        options: options
        row: null
        where: {}
        limit: null
        kind: file
        path: ./data/medical_small.jsonl
      template: medical
    authored:
      sources:
      - kind: packaged
        name: medical
      template: medical
  max_prompt_tokens: 168
  heldout_fraction: 0.12
  enable_thinking: null
  date: '2026-12-22'
  accept_changes: false
  unusable: 0
batch:
  size: 16
  responses: 1
  micro_batch_tokens: 2048
optimizer:
  lr: 0.0001
  beta1: 0.9
  beta2: 0.999
  eps: 1.0e-08
  weight_decay: 0.0
  clip_grad: 1.0
  warmup_steps: 0
  decay: constant
parallel:
  tp: 1
  pp: 1
  cp: 1
  dp: 2
  ep: 1
  sequence_parallel: false
  recompute: none
  threads: 1
  keep_heap: true
rollout:
  tp: 1
  max_num_seqs: 16
  memory_fraction: 0.85
  kv_cache_gib: 1
  threads: 1
  engines: 2
  dealing: turns
  placement: dedicated
  max_tokens: 48
  temperature: 1.0
  top_p: 1.0
  top_k: 0
  max_model_len: null
  publish: auto
  replay_routing: false
  max_staleness: 0
  tail: wait
  carry:
    after: 0.9
    most: 2
  start_timeout_s: 900
  timeout_s: 3600
evaluate:
  every: 16
  heldout:
    general:
      pool: general
      teacher: general
      prompts: 48
      max_tokens: 40
    domain:
      pool: medical
      teacher: domain
      prompts: 48
      max_tokens: 40
  answers:
    references:
      pool: authored
      prompts: 28
  texts: docs/studies/miniature/texts
  probe:
    every: 0
    prompts: 16
checkpoint:
  every: 16
  keep: 2
  start_over: false
  export: false
  export_dir: null
  export_every: 0
  keep_exports: 4
  on_export: null
checks:
  max_mean_log_ratio: 0.08
  max_masked_fraction: 0.02
  fp8_every: 50
  fp8_prompts: 4
  fp8_mean_gap_error: 0.02
  fp8_p99_gap_error: 1.0
  fp8_rank_flips: 0.1
  fp8_over_budget: bf16
  max_skipped_steps: 0
  max_spike: null
log:
  wandb: offline
  project: megadistill
  profile: 0
cluster:
  nodes: 2
  gpus_per_node: 0
  gpu_type: null
  rollout_nodes: 0
  rollout_gpus_per_node: null
  partition: main
  account: null
  qos: null
  constraint: null
  time_minutes: 60
  cpus_per_node: null
  memory_gib: null
  exclusive: true
  signal_seconds: 60
  max_attempts: 20
  modules: []
  environment: {}
  scratch: null
  container: null
  setup: []
