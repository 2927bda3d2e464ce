# yaml-language-server: $schema=../schemas/run.json
# Self-distillation fine-tuning (SDFT, arXiv:2601.19897): on-policy distillation from a copy of the model that sees the
# reference answer. The model and the teacher's prompt are the paper's, and the other settings are from its sweep.
# This teacher is frozen. For the paper's moving average of the student, set teachers.base.ema_rate; see docs/methods.md.
name: sdft
steps: 20  # 2 epochs of the example's rows. For yours, use 2 x rows / batch.size.
precision: bf16
student: {path: Qwen/Qwen2.5-7B-Instruct}
teachers:
  base: {path: Qwen/Qwen2.5-7B-Instruct}
algorithm:
  kind: mopd
  branches:
    domain:
      pool: domain
      teacher: base
      teacher_context:
        kind: template
        text: |-
          {prompt}
          This is an example for a response to the question:
          {answer}
          Now answer with a response of your own, including the thinking process:
  loss: {kind: forward_kl}
  tokens: {kind: skip, tokens: 3}  # Use kind all if the responses have only a few tokens.
data:
  max_prompt_tokens: 2048
  heldout_fraction: 0.05
  pools:
    domain:
      sources: [{kind: packaged, name: medical}]  # A small example. Replace it with your prompts and answers.
batch: {size: 32, micro_batch_tokens: 8192}  # This leaves memory for a moving average.
optimizer: {lr: 1.0e-5, warmup_steps: 10, decay: cosine, weight_decay: 0.0}
rollout: {engines: 4, placement: split, dispatch: queue, max_tokens: 2048, temperature: 1.0, top_p: 1.0}
parallel: {tp: 2, sequence_parallel: true, recompute: selective}
evaluate: {every: 0}
checkpoint: {every: 50, keep: 2}
cluster: {nodes: 1, gpus_per_node: 8, time_minutes: 720}
