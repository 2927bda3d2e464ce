# yaml-language-server: $schema=../schemas/run.json
# Trains a second domain teacher for the small studies: a short SFT of SmolLM2-135M-Instruct on role-play.
# _roleplay_prompts.yaml says how to get the data.
include: [sft_medical.yaml, _roleplay_prompts.yaml]
name: sft_roleplay_embedded
algorithm: {kind: sft, pool: roleplay}
checkpoint: {export_dir: "cache:smollm2-135m-roleplay"}
