# yaml-language-server: $schema=../schemas/study.json
# Trials of the long-answer study's settings, on validation prompts. See results/long_answers/README.md#tuning.
#
#   megadistill study configs/studies/long_answers_tuning.yaml --local
name: long_answers_tuning
before:
  model: {command: download}
  specialist: {command: train, config: configs/long_answers/specialist.yaml, needs: [model]}
  # A growing limit takes three runs. Their learning rates follow the cosine of the 48 steps below.
  limit-16:
    command: train
    config: configs/long_answers/camopd.yaml
    args: [name=long_answers_limit_16, seed=11, steps=16, rollout.max_tokens=16, optimizer.lr=1.4e-4, optimizer.decay=constant]
    needs: [specialist]
  limit-64:
    command: train
    config: configs/long_answers/camopd.yaml
    args: [name=long_answers_limit_64, seed=12, steps=16, optimizer.lr=8e-5, optimizer.decay=constant, student.path=./runs/long_answers_limit_16/export]
    needs: [limit-16]
methods:
  camopd: [configs/long_answers/camopd.yaml, steps=48]
  camopd-faster: [configs/long_answers/camopd.yaml, steps=48, optimizer.lr=1.5e-4]
  camopd-short: [configs/long_answers/camopd.yaml, steps=48, optimizer.lr=1.5e-4, rollout.max_tokens=16]
  camopd-long: [configs/long_answers/camopd.yaml, steps=48, optimizer.lr=1.5e-4, rollout.max_tokens=128]
  camopd-growing: [configs/long_answers/camopd.yaml, steps=16, optimizer.lr=3e-5, rollout.max_tokens=128, student.path=./runs/long_answers_limit_64/export]
  camopd-stored: [configs/long_answers/camopd_stored.yaml]
  camopd-forward: [configs/long_answers/camopd.yaml, steps=48, optimizer.lr=1.5e-4, "algorithm.loss={kind: forward_kl}"]
  replayed-slower: [configs/long_answers/replayed.yaml, optimizer.lr=2e-4]
  replayed: [configs/long_answers/replayed.yaml]
  anchored: [configs/long_answers/anchored.yaml]
  raft-anchored: [configs/long_answers/raft_anchored.yaml]
args: [parallel.dp=1, rollout.engines=1]
seeds: [1]
trade: [general/forward_kl, domain/nll]
evaluation:
  config: configs/eval/_long_answers_tuning.yaml
  trade: [probe_format, key_terms]
  serve: {precision: fp32, max_model_len: 1024, engine: {max_num_seqs: 100, kv_cache_gib: 3}}
  models:
    base: HuggingFaceTB/SmolLM2-135M-Instruct@12fd25f77366fa6b3b4b768ec3050bf629380bac
    specialist: ./runs/long_answers_specialist/export
concurrency: 1
