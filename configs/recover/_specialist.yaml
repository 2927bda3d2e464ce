# yaml-language-server: $schema=../schemas/run.json
# Settings that these specialists share. Each trains in at most 50 minutes on one core.
precision: fp32
device: cpu
student: {path: HuggingFaceTB/SmolLM2-135M-Instruct@12fd25f77366fa6b3b4b768ec3050bf629380bac}
algorithm: {kind: sft, pool: domain}
data: {max_prompt_tokens: 224, heldout_fraction: 0.1}
batch: {micro_batch_tokens: 2048, share_prefixes: true}
optimizer: {lr: 2.0e-4, decay: cosine}
parallel: {dp: 1, threads: 1}
evaluate: {every: 0}
checkpoint: {keep: 1}
log: {wandb: "off"}
