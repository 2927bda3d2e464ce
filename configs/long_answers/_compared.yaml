# yaml-language-server: $schema=../schemas/run.json
# The engines and the held-out metrics of every run that the long-answer study compares.
teachers:
  general: {path: HuggingFaceTB/SmolLM2-135M-Instruct@12fd25f77366fa6b3b4b768ec3050bf629380bac}
data:
  pools:
    heldout_general: {sources: [{kind: packaged, name: general}], heldout: true}
    heldout_medical:
      sources: [{kind: file, path: ./data/medquad_facts/validation.jsonl, limit: 12, ignore: [terms]}]
      heldout: true
rollout: {max_tokens: 64, engines: 2, threads: 1, max_num_seqs: 16, timeout_s: 3600}
evaluate:
  every: 20
  heldout:
    general: {pool: heldout_general, teacher: general, prompts: 24, max_tokens: 48}
  answers:
    domain: {pool: heldout_medical, prompts: 12}
checkpoint: {every: 10}
