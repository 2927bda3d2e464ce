# yaml-language-server: $schema=../schemas/run.json
# RAFT's second stage on Llama-3.2-3B-Instruct (arXiv:2606.00147): 3 epochs over about 2,000 refined answers with a
# batch size of 16. Settings that the paper does not give use the defaults.
include: _paper.yaml
name: raft_llama32_3b
steps: 375
precision: bf16
student: {path: meta-llama/Llama-3.2-3B-Instruct}
teachers:
  original: {path: meta-llama/Llama-3.2-3B-Instruct}
algorithm: {kind: raft, pool: refined, teacher: original, temperature: 1.5, top_k: 512, beta: 0.9}
data:
  max_prompt_tokens: 2048
  heldout_fraction: 0.05
  pools:
    refined:
      sources: [{kind: file, path: ./runs/raft_medical_refine/refined.jsonl, prompt: question, answer: answer}]
    original:
      sources: [{kind: file, path: ./runs/raft_medical_refine/refined.jsonl, prompt: question, answer: original}]
    # Used for evaluation, whichever answers the run trains on.
    fused:
      sources: [{kind: file, path: ./runs/raft_medical_refine/refined.jsonl, prompt: question, answer: answer}]
    general:
      sources: [{kind: packaged, name: general}]
batch: {size: 16, micro_batch_tokens: 16384}
optimizer: {lr: 5.0e-6, weight_decay: 0.01}
rollout: {engines: 4, placement: split, dispatch: queue, max_tokens: 1024, temperature: 1.0, top_p: 1.0}
parallel: {recompute: selective}
evaluate:
  every: 25
  heldout:
    general: {pool: general, teacher: original, prompts: 16, max_tokens: 512}
  answers:
    refined: {pool: fused, prompts: 64}
    original: {pool: original, prompts: 64}
checkpoint: {every: 25, keep: 2}
cluster: {nodes: 1, gpus_per_node: 8, time_minutes: 720}
