# yaml-language-server: $schema=../schemas/run.json
# The paper's second stage on the answers that raft_refine.yaml refined. It measures the NLL of held-out answers, both
# refined and original, and the KL to the original model on held-out general prompts.
include: [_models.yaml, _raft_data.yaml, ../raft/_paper.yaml]
name: raft_refined_embedded
steps: 18
student: {path: HuggingFaceTB/SmolLM2-135M-Instruct@12fd25f77366fa6b3b4b768ec3050bf629380bac}
teachers:
  original: {path: HuggingFaceTB/SmolLM2-135M-Instruct@12fd25f77366fa6b3b4b768ec3050bf629380bac}
algorithm: {kind: raft, pool: refined, teacher: original}
data:
  pools:
    # Used for evaluation, whichever answers the run trains on.
    filtered:
      sources:
        - {kind: file, path: ./runs/raft_refine_embedded/refined.jsonl, prompt: question, answer: filtered}
batch: {size: 8, micro_batch_tokens: 1024}
optimizer: {lr: 1.0e-4, warmup_steps: 2, weight_decay: 0.01}
parallel: {dp: 2}
rollout: {max_tokens: 48, max_num_seqs: 16, engines: 2, threads: 1}
evaluate:
  every: 3
  heldout:
    general: {pool: general, teacher: original, prompts: 16, max_tokens: 40}
  answers:
    refined: {pool: filtered, prompts: 17}
    original: {pool: original, prompts: 17}
checkpoint: {every: 9, keep: 1}
log: {wandb: "off"}
