# yaml-language-server: $schema=../schemas/study.json
# Where the curves of miniature_raft.yaml end: plain SFT and the whole of RAFT for 48 steps in place of 18.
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
figures: results/studies/miniature_raft_long
