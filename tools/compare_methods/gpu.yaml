# Merge this over study.yaml for a 4B model, with one node of four 80 GB GPUs per job. Its times and rates are untested guesses.
name: methods_4b
results_dir: null
base:
  path: Qwen/Qwen3-4B-Instruct-2507
  precision: bf16
  max_model_len: 4096
  engine: {max_num_seqs: 256}
before:
  larger: {args: [Qwen/Qwen3-4B-Instruct-2507, Qwen/Qwen3-30B-A3B-Instruct-2507]}
  labels: {args: [tools/compare_methods/methods/_gpu_specialist.yaml, name=labels_4b], needs: [larger]}
  facts: {args: [tools/compare_methods/methods/_gpu_specialist.yaml, name=facts_4b], needs: [larger]}
  refine:
    args:
      - name=methods_4b_refine
      - rewrite.model=Qwen/Qwen3-30B-A3B-Instruct-2507
      - rewrite.precision=bf16
      - fusion.template=packaged:fuse-v1
      - fusion.temperature=0.7
      - models.fuser.precision=bf16
      - models.judge.precision=bf16
      - models.fuser.path=Qwen/Qwen3-30B-A3B-Instruct-2507
      - models.judge.path=Qwen/Qwen3-30B-A3B-Instruct-2507
domains:
  labels: {specialist: ./runs/labels_4b/export}
  facts: {specialist: ./runs/facts_4b/export}
methods:
  camopd: [tools/compare_methods/methods/camopd.yaml, rollout.max_tokens=512, rollout.engines=2, rollout.placement=split]
  mopd: [tools/compare_methods/methods/mopd.yaml, rollout.max_tokens=512, rollout.engines=2, rollout.placement=split]
  raft: [tools/compare_methods/methods/raft.yaml, rollout.engines=2, rollout.placement=split]
  sft: [tools/compare_methods/methods/sft.yaml]
  replay: [tools/compare_methods/methods/replay.yaml, minutes=28]
  recover: [tools/compare_methods/methods/recover.yaml, minutes=28]
  specialize: [tools/compare_methods/methods/specialize.yaml, minutes=28]
args:
  - minutes=30
  - precision=bf16
  - optimizer.rounding=stochastic
  - batch.size=192
  - batch.micro_batch_tokens=8192
  - checks.max_mean_log_ratio=0.08
  - checks.max_masked_fraction=0.02
contexts: 1024
replay_tokens: 512
settings:
  labels: &rates
    recover: {rates: [5.0e-6, 1.5e-5], args: []}
    replay: {rates: [5.0e-6, 1.5e-5], args: []}
    camopd: {rates: [2.0e-6, 6.0e-6], args: []}
    mopd: {rates: [2.0e-6, 6.0e-6], args: []}
    specialize: {rates: [1.0e-5, 3.0e-5]}
    sft: {rates: [1.0e-5, 3.0e-5]}
    raft: {rates: [1.0e-5, 3.0e-5]}
  facts:
    <<: *rates
    raft:
      rates: [1.0e-5, 3.0e-5]
      args: ["data.pools.domain.sources=[{kind: file, path: ./runs/methods_4b_refine/refined.jsonl, prompt: question, answer: answer}]"]
scoring: {domain_items: 2000, out_of_scope_items: 1000, probe_tokens: 1024, ifeval_tokens: 2048}
headline: ["*"]
concurrency: 4
cluster: {nodes: 1, gpus_per_node: 4, time_minutes: 240}
