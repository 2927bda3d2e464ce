# yaml-language-server: $schema=../schemas/study.json
# Trials of the long-answer study's settings, on validation prompts. See results/long_answers/README.md#tuning.
#
#   megadistill study configs/studies/long_answers_tuning.yaml --local
name: long_answers_tuning
before:
  model: {command: download}
  specialist: {command: train, config: configs/long_answers/specialist.yaml, needs: [model]}
methods:
  camopd: [configs/long_answers/camopd.yaml, steps=48]
  camopd-faster: [configs/long_answers/camopd.yaml, steps=48, optimizer.lr=1.5e-4]
  camopd-short: [configs/long_answers/camopd.yaml, steps=48, optimizer.lr=1.5e-4, rollout.max_tokens=16]
  replayed-cross-entropy: [configs/long_answers/replayed.yaml, "algorithm.branches.domain.fixed.loss={kind: cross_entropy}"]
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
