# The settings that the baselines share. Their deadline ends them long before the last step.
steps: 100000
precision: fp32
data: {max_prompt_tokens: 768, heldout_fraction: 0.0}
batch: {size: 16, micro_batch_tokens: 2048, share_prefixes: true}
optimizer: {warmup_steps: 2, decay: linear}
evaluate: {every: 0}
checkpoint: {every: 100, keep: 1}
log: {wandb: "off"}
