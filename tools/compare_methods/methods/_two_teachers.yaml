# On-policy distillation of the specialist from both parents.
include: _run.yaml
student: {path: "{specialist}"}
teachers:
  general: {path: "{base}"}
  domain: {path: "{specialist}"}
data:
  pools:
    general: {sources: [{kind: file, path: "{rows}/general.jsonl"}], turns: last, shuffle: false}
    domain: {sources: [{kind: file, path: "{rows}/domain.jsonl"}], turns: last, shuffle: false}
rollout: {max_tokens: 32}
