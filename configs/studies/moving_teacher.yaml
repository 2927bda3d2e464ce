# yaml-language-server: $schema=../schemas/study.json
# A frozen teacher against a moving average of the student, in RAFT and SDFT, for three epochs of the long-answer
# study's first 40 facts. It is scored on validation prompts. See results/long_answers/README.md#a-moving-teacher.
#
#   megadistill study configs/studies/moving_teacher.yaml --local
name: moving_teacher
before:
  model: {command: download}
methods:
  raft-frozen: [configs/long_answers/raft_default.yaml]
  raft-moving:
    - configs/long_answers/raft_default.yaml
    - &moving "teachers.moving={path: HuggingFaceTB/SmolLM2-135M-Instruct@12fd25f77366fa6b3b4b768ec3050bf629380bac, ema_rate: 0.05}"
    - algorithm.teacher=moving
  sdft-frozen: [configs/long_answers/sdft.yaml]
  sdft-moving: [configs/long_answers/sdft.yaml, *moving, algorithm.branches.domain.teacher=moving]
args: [steps=30, data.pools.medical.sources.0.limit=160, parallel.dp=1, rollout.engines=1]
seeds: [1, 2]
single_seed: [sdft-frozen, sdft-moving]
trade: [general/forward_kl, domain/nll]
evaluation:
  config: configs/eval/_long_answers_tuning.yaml
  args: [benchmarks.key_terms.limit=40]
  trade: [probe_format, key_terms]
  serve: {precision: fp32, max_model_len: 1024, engine: {max_num_seqs: 100, kv_cache_gib: 3}}
concurrency: 1
