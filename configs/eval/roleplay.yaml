# yaml-language-server: $schema=../schemas/eval.json
# CaMOPD's role-play table: general benchmarks and CoSER, with the domain teacher as the baseline.
# The 72B model simulates the environment, picks the next speaker and judges the scenes. A shard
# serves it next to the evaluated model, which takes 5 GPUs in all.
include: _paper.yaml
name: eval_roleplay
systems:
  coser-sft: &instruct
    kind: serve
    path: "cache:qwen3-4b-coser"
    max_model_len: 40960
    engine: {max_num_seqs: 128}
  qwen3-4b-instruct: {<<: *instruct, path: Qwen/Qwen3-4B-Instruct-2507}
  mopd: {<<: *instruct, path: ./runs/mopd_roleplay/export}
  camopd: {<<: *instruct, path: ./runs/camopd_roleplay/export}
models:
  qwen2.5-72b:
    kind: serve
    path: Qwen/Qwen2.5-72B-Instruct
    max_model_len: 32768
    engine: {tp: 4}
benchmarks:
  coser: {path: hub, judge: qwen2.5-72b}
