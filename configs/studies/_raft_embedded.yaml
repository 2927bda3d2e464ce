# yaml-language-server: $schema=../schemas/study.json
# Include this after a RAFT study to run it on a CPU. The small model cannot fuse two answers, so
# the runs train on the filtered answers.
include: ../clusters/_local.yaml
before:
  model: {command: download, resources: {exclusive: false, memory_gib: 6}}
  refine: {command: refine, config: configs/embedded/raft_refine.yaml, needs: [model], resources: {exclusive: false, memory_gib: 6}}
methods:
  raft: [configs/embedded/raft_refined.yaml]
args: [checkpoint.keep=1, checkpoint.export=false]
concurrency: 1
