# yaml-language-server: $schema=../schemas/run.json
# The paper's medical run: II-Medical-8B recovers the general ability of Qwen3-8B.
# Create its prompts with `megadistill prepare`, from configs/prepare/nemotron_10k.yaml and medical_10k.yaml.
# To run it, see docs/camopd.md.
include: _paper.yaml
name: camopd_medical
student: {path: Intelligent-Internet/II-Medical-8B}
teachers:
  general: {path: Qwen/Qwen3-8B}
  domain: {path: Intelligent-Internet/II-Medical-8B}
algorithm:
  kind: camopd
  schedule: {general: 3, domain: 1}
  general: {pool: general, teacher: general, mass: 0.8, scale: 2.0}
  domain: {pool: medical, teacher: domain, mass: 0.8, scale: 1.0}
data:
  enable_thinking: true
  pools:
    general:
      sources: [{kind: file, path: ./data/nemotron_10k.jsonl, prompt: messages}]
    medical:
      template: medical
      sources: [{kind: file, path: ./data/medical_10k.jsonl, prompt: question, options: options}]
evaluate:
  heldout:
    general: {pool: general, teacher: general, prompts: 128, max_tokens: 2048}
    domain: {pool: medical, teacher: domain, prompts: 128, max_tokens: 2048}
