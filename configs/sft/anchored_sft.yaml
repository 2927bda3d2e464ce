# yaml-language-server: $schema=../schemas/run.json
# The role-play SFT as anchored SFT, with the loss and the default coefficient of LLaMA-Factory's `use_asft_loss`:
# each token's cross-entropy times its own probability, plus 0.1 KL(base || student), averaged over tokens.
include: roleplay.yaml
# Each turn of a conversation is a separate example here, so the same steps cover fewer conversations than in that file.
name: anchored_sft_roleplay
teachers:
  base: {path: Qwen/Qwen3-4B-Instruct-2507}
algorithm:
  kind: mopd
  branches:
    domain:
      pool: roleplay
      teacher: base
      fixed: {loss: {kind: cross_entropy, weighting: probability, kl: 0.1}}
  normalise: token
checkpoint: {export_dir: "cache:qwen3-4b-coser-anchored"}
