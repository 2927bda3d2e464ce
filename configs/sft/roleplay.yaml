# yaml-language-server: $schema=../schemas/run.json
# Trains the role-play domain teacher: SFT of Qwen3-4B-Instruct-2507 on 300K CoSER conversations, which
# `megadistill prepare configs/prepare/coser.yaml` writes. The paper does not give these hyperparameters.
name: sft_roleplay
steps: 4688  # 2 epochs of 300K at batch 128
student: {path: Qwen/Qwen3-4B-Instruct-2507}
algorithm: {kind: sft, pool: roleplay}
data:
  max_prompt_tokens: 7168
  heldout_fraction: 0.01
  pools:
    roleplay:
      sources: [{kind: file, path: ./data/coser_sft.jsonl, prompt: messages, answer: answer}]
batch: {size: 128, micro_batch_tokens: 16384}
optimizer: {lr: 1.0e-5, warmup_steps: 141, decay: cosine}
parallel: {tp: 2, sequence_parallel: true, recompute: selective}
evaluate: {every: 0}
checkpoint: {every: 200, keep: 2, export_dir: "cache:qwen3-4b-coser"}
cluster: {nodes: 4, gpus_per_node: 8, time_minutes: 1440}
