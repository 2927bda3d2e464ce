# yaml-language-server: $schema=../schemas/run.json
# The role-play SFT with replay: one row in eight is a general prompt with the base model's own answer. No teacher is
# loaded and no rollout engine starts. The share is an untuned example. Write the general rows first:
#
#   megadistill data generate Qwen/Qwen3-4B-Instruct-2507 --count 10000 --output runs/prompts
#   megadistill data answer Qwen/Qwen3-4B-Instruct-2507 runs/prompts/prompts.jsonl --output data/general_answers.jsonl --max-tokens 4096
include: roleplay.yaml
# Each turn of a conversation is a separate example here, so the same steps cover fewer conversations than in that file.
name: replay_roleplay
algorithm:
  kind: mopd
  branches:
    domain: {pool: roleplay, role: preserve, scale: 0.875, fixed: {loss: {kind: cross_entropy}}}
    general: {pool: general, scale: 0.125, fixed: {loss: {kind: cross_entropy}}}
  schedule: {kind: mixed, shares: {domain: 7, general: 1}}
data:
  max_dropped_fraction: 0.1  # Cross-entropy skips the answers that reached --max-tokens. This share is not measured.
  pools:
    general:
      sources: [{kind: file, path: ./data/general_answers.jsonl}]
checkpoint: {export_dir: "cache:qwen3-4b-coser-replay"}
