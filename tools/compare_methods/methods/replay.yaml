# SFT of the specialist on as many of the base model's answers as domain rows.
include: _run.yaml
student: {path: "{specialist}"}
data:
  pools:
    general: {sources: [{kind: file, path: "{rows}/replay.jsonl"}], turns: last, shuffle: false}
    domain: {sources: [{kind: file, path: "{rows}/domain.jsonl", ignore: [teacher]}], turns: last, shuffle: false}
batch: {size: 24}
algorithm:
  kind: mopd
  branches:
    general: {pool: general, fixed: {loss: {kind: cross_entropy}}}
    domain: {pool: domain, role: preserve, fixed: {loss: {kind: cross_entropy}}}
  schedule: {kind: mixed}
