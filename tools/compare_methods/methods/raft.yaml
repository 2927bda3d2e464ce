# RAFT's training, with the paper's prompt and balance. For facts, study.yaml gives it the answers that refine.yaml writes.
include: sft.yaml
teachers:
  original: {path: "{base}"}
algorithm: {kind: raft, pool: domain, teacher: original, max_tokens: 768, teacher_prompt_style: chat, balance: ema}
rollout: {max_tokens: 40}
