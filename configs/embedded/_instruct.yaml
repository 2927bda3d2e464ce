# yaml-language-server: $schema=../schemas/run.json
# Settings of the CPU examples that train SmolLM2-135M-Instruct itself, and so need no specialist.
include: _models.yaml
precision: fp32
student: {path: HuggingFaceTB/SmolLM2-135M-Instruct@12fd25f77366fa6b3b4b768ec3050bf629380bac}
batch: {size: 12, micro_batch_tokens: 1024, share_prefixes: true}
optimizer: {lr: 2.0e-5}
rollout: {max_tokens: 48, max_num_seqs: 64}
checkpoint: {every: 10, keep: 1}
cluster: {nodes: 1, gpus_per_node: 0, rollout_nodes: 0, time_minutes: 720}
