# yaml-language-server: $schema=../schemas/eval.json
# CaMOPD's medical table: general and medical benchmarks, with the domain teacher as the baseline.
#
# To add LiveBench, which runs generated programs without a sandbox:
#   external: {livebench: {checkout: ./LiveBench, python: ./LiveBench/.venv/bin/python}}
#   sandbox: none
# To import results from the official evaluators instead:
#   recorded: {camopd: {livebench: FILE, livecodebench_v5: FILE}}
include: _paper.yaml
name: eval_medical
systems:
  ii-medical: &thinking
    kind: serve
    path: Intelligent-Internet/II-Medical-8B
    max_model_len: 40960
    engine: {max_num_seqs: 128}
    extra_body: {chat_template_kwargs: {enable_thinking: true}}
  qwen3-8b: {<<: *thinking, path: Qwen/Qwen3-8B}
  mopd: {<<: *thinking, path: ./runs/mopd_medical/export}
  camopd: {<<: *thinking, path: ./runs/camopd_medical/export}
benchmarks:
  medqa: {path: hub}
  medxpertqa: {path: hub}
