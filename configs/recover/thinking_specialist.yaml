# yaml-language-server: $schema=../schemas/run.json
# A specialist that thinks briefly about a word problem, and then answers with a number. To get its file:
#
#   curl --create-dirs -o data/gsm8k_train.jsonl https://raw.githubusercontent.com/openai/grade-school-math/3101c7d50724/grade_school_math/data/train.jsonl
#   python tools/thinking_rows.py data/gsm8k_train.jsonl data    # data/thinking_train.jsonl, and thinking_domain.jsonl for recover
include: _specialist.yaml
name: thinking_specialist
steps: 32
data:
  heldout_fraction: 0.0
  pools:
    domain:
      sources: [{kind: file, path: ./data/thinking_train.jsonl}]
batch: {size: 16}
optimizer: {lr: 3.0e-4, warmup_steps: 2}
