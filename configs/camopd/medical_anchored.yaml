# yaml-language-server: $schema=../schemas/run.json
# Anchored fine-tuning of Qwen3-8B: SFT on medical answers, plus forward KL to the original model on its own answers to
# general prompts. The sizes are untuned, and it has not run on GPUs. configs/long_answers/anchored.yaml is the 135M version.
# Create its rows with `megadistill prepare`, from configs/prepare/raft_qa.yaml and nemotron_10k.yaml.
#
#   sbatch --nodes=1 slurm/camopd_medical.sh configs/camopd/medical_anchored.yaml
include: _paper.yaml
name: medical_anchored
steps: 185  # Three epochs of the 2,000 answers.
student: {path: Qwen/Qwen3-8B}
teachers:
  general: {path: Qwen/Qwen3-8B}
algorithm:
  kind: mopd
  branches:
    domain: {pool: medical, role: preserve, fixed: {loss: {kind: cross_entropy}}}
    general: {pool: general, teacher: general, fixed: {generate: {}, loss: {kind: forward_kl}}}
  schedule: {kind: mixed, shares: {domain: 2, general: 1}}
data:
  keep_thinking: true  # The answers have no thoughts, and must not teach Qwen3 to skip its own.
  pools:
    general: {sources: [{kind: file, path: ./data/nemotron_10k.jsonl, prompt: messages}]}
    medical: {sources: [{kind: file, path: ./data/raft_qa.jsonl, prompt: question, answer: answer}]}
batch: {size: 48, micro_batch_tokens: 16384}
optimizer: {lr: 1.0e-5, warmup_steps: 5, decay: cosine}
rollout: {max_tokens: 4096}
evaluate:
  heldout:
    general: {pool: general, teacher: general, prompts: 128, max_tokens: 2048}
  answers:
    domain: {pool: medical, prompts: 24}
auto_layout: true
cluster: {nodes: 1}
