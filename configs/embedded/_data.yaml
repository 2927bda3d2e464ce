# yaml-language-server: $schema=../schemas/run.json
# The prompts of the CPU examples and their held-out split, which evaluations use too.
data:
  max_prompt_tokens: 224
  heldout_fraction: 0.12
  pools:
    medical:
      template: medical
      sources: [{kind: packaged, name: medical}]
    general:
      sources:
        - {kind: packaged, name: general}
