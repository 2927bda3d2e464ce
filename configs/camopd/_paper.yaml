# yaml-language-server: $schema=../schemas/run.json
# Settings that CaMOPD's two runs share. The steps, batch size, learning rate, length limits and number of nodes
# are from the paper (arXiv:2605.27115, Appendix A.7). The other values are this project's choices.
steps: 120
precision: bf16
batch: {size: 512, micro_batch_tokens: 36864}
optimizer: {lr: 2.0e-6, beta1: 0.9, beta2: 0.999, eps: 1.0e-8, weight_decay: 0.0, clip_grad: 1.0}
data: {max_prompt_tokens: 4096, heldout_fraction: 0.02}
# All GPUs take turns: one engine per node samples, and then trainers in pairs of GPUs score and train. Settings such
# as rollout.max_staleness give the engines their own nodes instead, and so does a student that is not listed here,
# unless you set auto_layout=true. See docs/performance.md#the-default-layout.
auto_layout: [Intelligent-Internet/II-Medical-8B, "cache:qwen3-4b-coser"]
rollout:
  dispatch: queue
  max_tokens: 32768
  temperature: 1.0
  top_p: 1.0
  max_num_seqs: 256
  timeout_s: 5400
parallel: {recompute: full}
evaluate: {every: 20}
checkpoint: {every: 10, keep: 2}
cluster: {nodes: 4, gpus_per_node: 8, time_minutes: 1440}
