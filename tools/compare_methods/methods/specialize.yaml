# `megadistill specialize` with its defaults.
base: "{base}"
domain:
  source: {kind: file, path: "{rows}/train.jsonl"}
ifeval: 0
