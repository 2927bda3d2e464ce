# yaml-language-server: $schema=../schemas/study.json
# A study with a results directory deletes its weights. Merge this file over a CPU study to retrain
# seed 0, on one core in fp32, and keep the students for benchmarking. They are written to
# runs/students/STUDY/runs/CELL-kept-s0/export. Delete any runs/merged_* directory that the study
# left behind first, because the merge runs again.
runs_dir: runs/students
results_dir: null
seeds: [0]
factors:
  weights:
    kept: [configs/embedded/_one_core.yaml, precision=fp32, evaluate.every=1000, checkpoint.export=true]
