# SFT of the base model on the domain rows.
include: _run.yaml
student: {path: "{base}"}
data:
  pools:
    domain: {sources: [{kind: file, path: "{rows}/train.jsonl"}]}
algorithm: {kind: sft, pool: domain}
