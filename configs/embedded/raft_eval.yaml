# yaml-language-server: $schema=../schemas/eval.json
# Evaluates the students of raft.yaml and the original model: NLL of held-out answers, KL to the original model on
# held-out general prompts, and a short IF-Eval that can reveal a collapse but is too small to rank them.
include: _raft_data.yaml
name: raft_eval_embedded
device: cpu
systems:
  base: &small
    kind: serve
    path: HuggingFaceTB/SmolLM2-135M-Instruct@12fd25f77366fa6b3b4b768ec3050bf629380bac
    max_model_len: 1024
    engine: {max_num_seqs: 32}
  sft_0: {<<: *small, path: ./runs/raft_embedded_sft_0/export}
  sft_1: {<<: *small, path: ./runs/raft_embedded_sft_1/export}
  sft_2: {<<: *small, path: ./runs/raft_embedded_sft_2/export}
  raft_0: {<<: *small, path: ./runs/raft_embedded_raft_0/export}
  raft_1: {<<: *small, path: ./runs/raft_embedded_raft_1/export}
  raft_2: {<<: *small, path: ./runs/raft_embedded_raft_2/export}
benchmarks:
  ifeval: {limit: 48, max_tokens: 128}
heldout_metrics:
  kl_general: {kind: forward_kl, pool: general, teacher: base, prompts: 32, max_tokens: 48}
  nll_refined: {kind: nll, pool: refined}
  nll_original: {kind: nll, pool: original}
shards: {concurrency: 2, block: 64}
