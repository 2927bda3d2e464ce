name: replayed-s2
runs_dir: runs/st_replayed-s2/long_answers/runs
seed: 2
steps: 60
device: cpu
precision: fp32
head: auto
student:
  path: ./runs/long_answers_specialist/export
  precision: null
  lora: null
teachers:
  general:
    path: HuggingFaceTB/SmolLM2-135M-Instruct@12fd25f77366fa6b3b4b768ec3050bf629380bac
    precision: null
  domain:
    path: ./runs/long_answers_specialist/export
    precision: null
algorithm:
  loss:
    temperature: 1.0
    importance: false
    kind: forward_kl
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
      fixed:
        generate:
          temperature: 1.0
          max_tokens: 64
        share: 1.0
        loss: null
    domain:
      pool: medical
      teacher: domain
      role: preserve
      mass: null
      scale: 1.0
      fixed:
        generate:
          temperature: 0.0
          max_tokens: null
        share: 1.0
        loss:
          kind: cross_entropy
          weighting: uniform
          kl: 0.0
  schedule:
    shares: null
    kind: mixed
data:
  pools:
    medical:
      sources:
      - prompt: prompt
        answer: null
        options: null
        row: null
        where: {}
        limit: null
        kind: file
        path: ./data/medquad_facts/train.jsonl
      template: plain
    heldout_general:
      sources:
      - kind: packaged
        name: general
      template: plain
      heldout: true
    heldout_medical:
      sources:
      - ignore:
        - terms
        prompt: prompt
        answer: null
        options: null
        row: null
        where: {}
        limit: 12
        kind: file
        path: ./data/medquad_facts/validation.jsonl
      template: plain
      heldout: true
    general:
      sources:
      - ignore:
        - kind
        prompt: prompt
        answer: null
        options: null
        row: null
        where: {}
        limit: null
        kind: file
        path: packaged:calibration_prompts
      template: plain
  max_prompt_tokens: 128
  heldout_fraction: 0.0
  split: content
  enable_thinking: null
  date: '2027-01-09'
  accept_changes: false
  unusable: 0
batch:
  size: 24
  responses: 1
  micro_batch_tokens: 1024
  share_prefixes: true
optimizer:
  lr: 0.0003
  beta1: 0.9
  beta2: 0.999
  eps: 1.0e-08
  weight_decay: 0.0
  clip_grad: 1.0
  warmup_steps: 3
  decay: cosine
parallel:
  tp: 1
  pp: 1
  cp: 1
  dp: 1
  ep: 1
  sequence_parallel: false
  recompute: none
  threads: 1
  keep_heap: true
rollout:
  tp: 1
  max_num_seqs: 64
  memory_fraction: 0.85
  kv_cache_gib: 1
  threads: 1
  engines: 1
  dispatch: round_robin
  placement: dedicated
  max_tokens: 128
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
  timeout_s: 3600
evaluate:
  every: 20
  heldout:
    general:
      pool: heldout_general
      teacher: general
      prompts: 24
      max_tokens: 48
  answers:
    domain:
      pool: heldout_medical
      prompts: 12
  texts: results/long_answers/saved/texts
  gradients:
    every: 0
    prompts: 16
checkpoint:
  every: 10
  keep: 1
  start_over: false
  export: true
  export_dir: null
  export_every: 0
  keep_exports: 4
  on_export: null
checks:
  max_mean_log_ratio: null
  max_masked_fraction: null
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
  nodes: 1
  gpus_per_node: 0
  gpu_type: null
  gpu_memory_gb: null
  gpu_option: gpus-per-node
  rollout_nodes: 0
  rollout_gpus_per_node: null
  partition: null
  account: null
  qos: null
  constraint: null
  cpu_jobs: null
  sbatch_options: []
  time_minutes: 720
  cpus_per_node: null
  memory_gib: null
  memory_per_gpu_gib: null
  memory_per_cpu_gib: null
  request_memory: true
  exclusive: true
  signal_seconds: null
  max_attempts: 20
  requeue: true
  separate_jobs: false
  modules: []
  scratch: null
  container: null
