# yaml-language-server: $schema=../schemas/study.json
# A study with `figures` keeps no weights. Named after the file of a small one, this trains its seed 0 again, on one core in
# fp32, and keeps the students for benchmarks, as runs/students/STUDY/runs/CELL-kept-s0/export. Weights are merged anew: delete
# runs/merged_* where the study itself has left them.
runs_dir: runs/students
figures: null
seeds: [0]
factors:
  weights:
    kept: [configs/embedded/_one_core.yaml, precision=fp32, evaluate.every=1000, checkpoint.export=true]
