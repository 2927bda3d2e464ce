# yaml-language-server: $schema=../schemas/eval.json
# Evaluates the CPU examples on held-out KL and NLL, and on the start of IF-Eval with short answers.
# configs/campaign/embedded_table.yaml trains the models first.
#
#   megadistill eval run configs/eval/embedded.yaml                 on slurm/local_cluster.sh
#   megadistill eval run configs/eval/embedded.yaml cluster=null    without Slurm
#
# For full IF-Eval scores, remove `limit` and `max_tokens`. A model of this size is at chance on
# medical multiple choice; for a larger one, add `medqa: {path: hub}`.
include: ../embedded/_data.yaml
name: eval_embedded
device: cpu
systems:
  instruct: &small
    kind: serve
    path: HuggingFaceTB/SmolLM2-135M-Instruct@12fd25f77366fa6b3b4b768ec3050bf629380bac
    max_model_len: 1024
    engine: {max_num_seqs: 32}
  medical_sft: {<<: *small, path: "cache:smollm2-135m-medical"}
  merged: {<<: *small, path: ./runs/merged_embedded}
  MOPD: {<<: *small, path: ./runs/mopd_medical_embedded/export}
  CaMOPD: {<<: *small, path: ./runs/camopd_medical_embedded/export}
baseline: medical_sft
benchmarks:
  ifeval: {limit: 64, max_tokens: 128}
heldout_metrics:
  kl_general: {kind: forward_kl, pool: general, teacher: instruct, max_tokens: 96}
  kl_medical: {kind: forward_kl, pool: medical, teacher: medical_sft, max_tokens: 96}
  nll_general: {kind: nll, pool: general, teacher: instruct, max_tokens: 96}
  nll_medical: {kind: nll, pool: medical}
shards: {concurrency: 2, block: 32}
cluster: {partition: main, exclusive: false, cpus_per_node: 1, memory_per_cpu_gib: 4, time_minutes: 60, signal_seconds: 60}
