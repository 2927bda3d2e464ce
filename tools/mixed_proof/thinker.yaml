# A base model that thinks unless that is turned off. `python -m tools.mixed_proof.thinker` writes its inputs.
include: ../../configs/recover/thinking_specialist.yaml
name: thinker
student: {path: ./runs/with_switch}
steps: 40
data:
  keep_thinking: true
  pools:
    domain:
      sources: [{kind: file, path: ./data/thinker_train.jsonl}]
batch: {size: 8}
optimizer: {lr: 2.0e-4}
