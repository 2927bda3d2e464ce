# yaml-language-server: $schema=../schemas/run.json
# Settings that all CPU examples share.
include: _data.yaml
precision: bf16
device: cpu
log: {wandb: offline}
