name: raft-original-s1
runs_dir: runs/miniature_raft/runs
seed: 1
steps: 18
device: cpu
precision: bf16
head: auto
student:
  path: HuggingFaceTB/SmolLM2-135M-Instruct@12fd25f77366fa6b3b4b768ec3050bf629380bac
  precision: null
  lora: null
teachers:
  original:
    path: HuggingFaceTB/SmolLM2-135M-Instruct@12fd25f77366fa6b3b4b768ec3050bf629380bac
    precision: null
algorithm:
  kind: raft
  pool: refined
  teacher: original
  max_tokens: 8192
  sft: true
  context: answer
  teacher_prompt_style: chat
  temperature: 1.5
  top_k: 512
  tail_bucket: false
  balance: ema
  weight: 1.0
  beta: 0.9
  lambda_mode: lagged
  lambda_max: 100.0
data:
  pools:
    medical:
      sources:
      - kind: packaged
        name: medical
      template: medical
    general:
      sources:
      - kind: packaged
        name: general
      template: plain
    refined:
      sources:
      - prompt: question
        answer: original
        options: null
        row: null
        where: {}
        limit: null
        kind: file
        path: docs/studies/miniature_raft/refined.jsonl
      template: plain
    original:
      sources:
      - prompt: question
        answer: original
        options: null
        row: null
        where: {}
        limit: null
        kind: file
        path: docs/studies/miniature_raft/refined.jsonl
      template: plain
    filtered:
      sources:
      - prompt: question
        answer: filtered
        options: null
        row: null
        where: {}
        limit: null
        kind: file
        path: docs/studies/miniature_raft/refined.jsonl
      template: plain
  max_prompt_tokens: 224
  heldout_fraction: 0.25
  enable_thinking: null
  date: '2026-12-22'
  accept_changes: false
  unusable: 0
batch:
  size: 8
  responses: 1
  micro_batch_tokens: 1024
optimizer:
  lr: 0.0001
  beta1: 0.9
  beta2: 0.999
  eps: 1.0e-08
  weight_decay: 0.01
  clip_grad: 1.0
  warmup_steps: 2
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
  every: 3
  heldout:
    general:
      pool: general
      teacher: original
      prompts: 16
      max_tokens: 40
  answers:
    refined:
      pool: filtered
      prompts: 17
    original:
      pool: original
      prompts: 17
  texts: docs/studies/miniature_raft/texts
  probe:
    every: 0
    prompts: 16
checkpoint:
  every: 18
  keep: 1
  start_over: false
  export: false
  export_dir: null
  export_every: 0
  keep_exports: 4
  on_export: null
checks:
  max_mean_log_ratio: 0.08
  max_masked_fraction: 0.005
  fp8_every: 50
  fp8_prompts: 4
  fp8_mean_gap_error: 0.02
  fp8_p99_gap_error: 1.0
  fp8_rank_flips: 0.1
  fp8_over_budget: bf16
  max_skipped_steps: 0
  max_spike: null
log:
  wandb: 'off'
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
