# yaml-language-server: $schema=../schemas/run.json
# Like _medical.yaml, but for role-play on published prompts. Merge it over a full-size configuration whose domain
# branch uses the pool `roleplay`.
include: [_medical.yaml, _real_prompts.yaml, _roleplay_prompts.yaml]
student: {path: "cache:smollm2-135m-roleplay"}
teachers:
  domain: {path: "cache:smollm2-135m-roleplay"}
evaluate:
  heldout:
    domain: {pool: roleplay, teacher: domain, prompts: 48, max_tokens: 40}
  answers:
    references: {pool: roleplay, prompts: 28}
