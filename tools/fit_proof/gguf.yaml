# yaml-language-server: $schema=../../configs/schemas/eval.json
# The table of docs/serving.md. Each system is a file that `llama-server --models-dir` serves.
name: gguf
systems:
  base-F16: &server {kind: endpoint, base_url: "http://127.0.0.1:8080/v1", model: base-F16, concurrency: 16}
  base-Q8_0: {<<: *server, model: base-Q8_0}
  base-Q4_0: {<<: *server, model: base-Q4_0}
  specialist-F16: {<<: *server, model: specialist-F16}
  specialist-Q8_0: {<<: *server, model: specialist-Q8_0}
  specialist-Q4_0: {<<: *server, model: specialist-Q4_0}
  recovered-F16: {<<: *server, model: recovered-F16}
  recovered-Q8_0: {<<: *server, model: recovered-Q8_0}
  recovered-Q4_0: {<<: *server, model: recovered-Q4_0}
benchmarks:
  exact_match: {path: ./runs/fit_proof/domain_validation.jsonl, limit: 200, max_tokens: 16}
  probe_format: {limit: 48}
  probe_multi_turn: {limit: 48}
