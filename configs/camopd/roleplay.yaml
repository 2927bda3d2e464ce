# yaml-language-server: $schema=../schemas/run.json
# The paper's role-play run: Qwen3-4B-Instruct-2507, fine-tuned on CoSER, recovers its general ability.
# Train the domain teacher with configs/sft/roleplay.yaml. Create the prompts with `megadistill prepare`, from
# configs/prepare/nemotron_10k.yaml and coser.yaml.
include: _paper.yaml
name: camopd_roleplay
student: {path: "cache:qwen3-4b-coser"}
teachers:
  general: {path: Qwen/Qwen3-4B-Instruct-2507}
  domain: {path: "cache:qwen3-4b-coser"}
algorithm:
  kind: camopd
  schedule: {general: 3, domain: 1}
  general: {pool: general, teacher: general, mass: 0.8, scale: 2.0}
  domain: {pool: roleplay, teacher: domain, mass: 0.8, scale: 1.0}
data:
  pools:
    general:
      sources: [{kind: file, path: ./data/nemotron_10k.jsonl, prompt: messages}]
    roleplay:
      sources: [{kind: file, path: ./data/coser_prompts_10k.jsonl, prompt: messages}]
evaluate:
  heldout:
    general: {pool: general, teacher: general, prompts: 128, max_tokens: 1024}
    domain: {pool: roleplay, teacher: domain, prompts: 128, max_tokens: 512}
