# What `megadistill config show configs/camopd/medical.yaml` printed in release 0.6,
# without the removed `cluster.separate_jobs`.
name: camopd_medical
runs_dir: runs
seed: 0
steps: 120
device: auto
precision: bf16
head: auto
student:
  path: Intelligent-Internet/II-Medical-8B
  precision: null
  lora: null
teachers:
  general:
    path: Qwen/Qwen3-8B
    precision: null
  domain:
    path: Intelligent-Internet/II-Medical-8B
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
  kind: camopd
  general:
    pool: general
    teacher: general
    mass: 0.8
    scale: 2.0
  domain:
    pool: medical
    teacher: domain
    mass: 0.8
    scale: 1.0
  schedule:
    general: 3
    domain: 1
data:
  pools:
    general:
      sources:
      - prompt: messages
        answer: null
        options: null
        row: null
        where: {}
        limit: null
        kind: file
        path: ./data/nemotron_10k.jsonl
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
        path: ./data/medical_10k.jsonl
      template: medical
  max_prompt_tokens: 4096
  heldout_fraction: 0.02
  enable_thinking: true
  date: null
  accept_changes: false
  unusable: 0
batch:
  size: 512
  responses: 1
  micro_batch_tokens: 36864
  share_prefixes: false
optimizer:
  lr: 2.0e-06
  beta1: 0.9
  beta2: 0.999
  eps: 1.0e-08
  weight_decay: 0.0
  clip_grad: 1.0
  warmup_steps: 0
  decay: constant
parallel:
  tp: 4
  pp: 1
  cp: 1
  dp: null
  ep: 1
  sequence_parallel: true
  recompute: full
  threads: 1
  keep_heap: true
rollout:
  tp: 4
  max_num_seqs: 256
  memory_fraction: 0.85
  kv_cache_gib: 1
  threads: 1
  engines: 4
  dispatch: queue
  placement: dedicated
  max_tokens: 32768
  temperature: 1.0
  top_p: 1.0
  top_k: 0
  max_model_len: null
  weight_sync: auto
  replay_routing: false
  max_staleness: 0
  tail: wait
  carry:
    after: 0.9
    max_carries: 2
  start_timeout_s: 900
  timeout_s: 5400
evaluate:
  every: 20
  heldout:
    general:
      pool: general
      teacher: general
      prompts: 128
      max_tokens: 2048
    domain:
      pool: medical
      teacher: domain
      prompts: 128
      max_tokens: 2048
  answers: {}
  texts: null
  gradients:
    every: 0
    prompts: 16
checkpoint:
  every: 10
  keep: 2
  start_over: false
  export: true
  export_dir: null
  export_every: 0
  keep_exports: 4
  on_export: null
checks:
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
  nodes: 4
  gpus_per_node: 8
  gpu_type: null
  gpu_memory_gb: null
  gpu_option: gpus-per-node
  rollout_nodes: 2
  rollout_gpus_per_node: null
  partition: null
  account: null
  qos: null
  constraint: null
  cpu_jobs: null
  sbatch_options: []
  time_minutes: 1440
  cpus_per_node: null
  memory_gib: null
  memory_per_gpu_gib: null
  memory_per_cpu_gib: null
  request_memory: true
  exclusive: true
  signal_seconds: null
  max_attempts: 20
  requeue: true
  modules: []
  environment: {}
  scratch: null
  container: null
  setup: []
