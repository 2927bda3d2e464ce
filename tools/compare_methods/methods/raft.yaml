# RAFT's training. For facts, study.yaml gives it the answers that refine.yaml writes.
include: sft.yaml
teachers:
  original: {path: "{base}"}
algorithm: {kind: raft, pool: domain, teacher: original, max_tokens: 768}
rollout: {max_tokens: 40}
