# yaml-language-server: $schema=../schemas/run.json
# A specialist that memorizes 160 of TOFU's facts in nine epochs. To get its file:
#
#   python tools/tofu_rows.py    # writes data/tofu_train.jsonl
include: _specialist.yaml
name: tofu_specialist
steps: 90
data:
  heldout_fraction: 0.0
  pools:
    domain:
      sources: [{kind: file, path: ./data/tofu_train.jsonl, prompt: question, answer: answer}]
batch: {size: 16}
optimizer: {lr: 6.0e-4, beta2: 0.95, warmup_steps: 4, decay: linear}
