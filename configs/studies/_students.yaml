# yaml-language-server: $schema=../schemas/study.json
# A study with `figures` keeps no weights. Merged over it, this trains its first seed again, on one core in fp32, and
# keeps the students for benchmarks, as runs/students/STUDY/runs/CELL-kept-s0/export.
runs_dir: runs/students
figures: null
seeds: [0]
factors:
  weights:
    kept: [configs/embedded/_one_core.yaml, precision=fp32, evaluate.every=1000, checkpoint.export=true]
