# yaml-language-server: $schema=../schemas/study.json
# Plain SFT and full RAFT as in miniature_raft.yaml, but for 48 steps instead of 18.
#
#   megadistill study configs/studies/miniature_raft_long.yaml --local --minutes 110
include: miniature_raft.yaml
name: miniature_raft_long
args:
  - configs/embedded/_raft_answers.yaml
  - configs/embedded/_one_core.yaml
  - precision=fp32
  - steps=48
  - evaluate.every=6
  - checkpoint.every=24
  - checkpoint.export=false
without: [{method: sft, answers: refined}, {method: raft, answers: original}]
results_dir: results/studies/miniature_raft_long
