# yaml-language-server: $schema=../schemas/eval.json
# Evaluates the students of configs/campaign/raft_medical.yaml and their base model without a judge:
# NLL of held-out answers, KL to the base model on general prompts, and IF-Eval. For the paper's
# table, which needs three judges, see raft.yaml.
name: raft_medical_eval
systems:
  base: &small
    kind: serve
    path: meta-llama/Llama-3.2-3B-Instruct
    engine: {max_num_seqs: 128}
  sft_0: {<<: *small, path: ./runs/raft_medical_sft_0/export}
  sft_1: {<<: *small, path: ./runs/raft_medical_sft_1/export}
  sft_2: {<<: *small, path: ./runs/raft_medical_sft_2/export}
  raft_0: {<<: *small, path: ./runs/raft_medical_raft_0/export}
  raft_1: {<<: *small, path: ./runs/raft_medical_raft_1/export}
  raft_2: {<<: *small, path: ./runs/raft_medical_raft_2/export}
benchmarks:
  ifeval: {max_tokens: 4096}
heldout_metrics:
  kl_general: {kind: forward_kl, pool: general, teacher: base, prompts: 32, max_tokens: 512}
  nll_refined: {kind: nll, pool: refined}
  nll_original: {kind: nll, pool: original}
data: # must match the training runs
  max_prompt_tokens: 2048
  heldout_fraction: 0.05
  pools:
    refined:
      sources: [{kind: file, path: ./runs/raft_medical_refine/refined.jsonl, prompt: question, answer: answer}]
    original:
      sources: [{kind: file, path: ./runs/raft_medical_refine/refined.jsonl, prompt: question, answer: original}]
    general:
      sources: [{kind: packaged, name: general}]
shards: {count: 2, concurrency: 4}
cluster: {nodes: 1, gpus_per_node: 1, exclusive: false, cpus_per_node: 8, memory_per_gpu_gib: 64, memory_per_cpu_gib: 4, time_minutes: 120}
