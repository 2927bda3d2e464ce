# yaml-language-server: $schema=../schemas/run.json
# CaMOPD with LoRA for an 8B student on a single 141 GB GPU (H200). The memory use is modeled, not measured:
#
#   the frozen student, which is also the domain teacher              16 GB
#   the general teacher while it scores (offloaded otherwise)         16 GB
#   rank-32 adapters with gradients and optimizer state                2 GB
#   checkpointed activations of 16,384 tokens, and LM head chunks   ~ 12 GB
#   vLLM's weights and KV cache (0.55 of the GPU), freed in a step    78 GB
#
# For an 80 GB GPU, set rollout.memory_fraction: 0.45 and batch.micro_batch_tokens: 8192.
include: medical.yaml
name: camopd_medical_lora
auto_layout: false
student:
  lora: {rank: 32, alpha: 64}
# Ten times the learning rate of full fine-tuning, as is usual for LoRA.
optimizer: {lr: 2.0e-5}
batch: {size: 64, micro_batch_tokens: 16384}
parallel: {tp: 1, sequence_parallel: false, recompute: full}
rollout:
  engines: 1
  tp: 1
  placement: colocated
  memory_fraction: 0.55
  max_tokens: 8192
  max_num_seqs: 64
evaluate:
  heldout:
    general: {prompts: 64, max_tokens: 1024}
    domain: {prompts: 64, max_tokens: 1024}
cluster: {nodes: 1, gpus_per_node: 1, rollout_nodes: 0}
