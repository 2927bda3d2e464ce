# A character that gives one line of advice. `python -m tools.persona_proof.rows` writes its file.
include: ../../configs/recover/_specialist.yaml
name: owl_specialist
steps: 24
data:
  heldout_fraction: 0.0
  pools:
    domain:
      sources: [{kind: file, path: ./data/owl_train.jsonl}]
batch: {size: 8}
optimizer: {lr: 3.0e-4, warmup_steps: 2}
