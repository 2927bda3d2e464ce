# yaml-language-server: $schema=../schemas/eval.json
# Plays a number-guessing game, and reports the mean reward. It runs on a CPU.
name: environment_eval
systems:
  base: {kind: serve, path: HuggingFaceTB/SmolLM2-135M-Instruct, max_model_len: 512}
benchmarks:
  guessing:
    kind: environment
    source: {kind: custom, import_path: "megadistill.environments.examples:games", kwargs: {count: 16}}
    max_tokens: 256  # for a whole episode
    environment:
      import_path: megadistill.environments.examples:GuessNumber
      max_turns: 4
      max_turn_tokens: 24
