# yaml-language-server: $schema=../schemas/run.json
# RAFT's second stage on CPUs: the small instruct model trains on the medical answers, and is distilled from a
# frozen copy of itself that sees the answer.
include: _models.yaml
name: raft_medical_embedded
steps: 12
student: {path: HuggingFaceTB/SmolLM2-135M-Instruct@12fd25f77366fa6b3b4b768ec3050bf629380bac}
teachers:
  original: {path: HuggingFaceTB/SmolLM2-135M-Instruct@12fd25f77366fa6b3b4b768ec3050bf629380bac}
algorithm: {kind: raft, pool: medical, teacher: original, top_k: 256}
batch: {size: 8, micro_batch_tokens: 1024}
optimizer: {lr: 1.0e-4, warmup_steps: 2, weight_decay: 0.01}
parallel: {dp: 2}
rollout: {max_tokens: 64, max_num_seqs: 16, engines: 2, threads: 1}
evaluate:
  every: 6
  heldout:
    general: {pool: general, teacher: original, prompts: 20, max_tokens: 40}
checkpoint: {every: 6, keep: 2}
