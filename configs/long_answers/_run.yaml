# yaml-language-server: $schema=../schemas/run.json
# The data and settings that all runs of the long-answer study share. results/long_answers/README.md shows how to
# write the rows.
# fp32 keeps the results of different CPUs comparable.
precision: fp32
device: cpu
data:
  max_prompt_tokens: 128
  heldout_fraction: 0
  pools:
    medical: {sources: [{kind: file, path: ./data/medquad_facts/train.jsonl}]}
batch: {micro_batch_tokens: 1024, share_prefixes: true}
parallel: {dp: 2}
checkpoint: {keep: 1}
cluster: {nodes: 1, gpus_per_node: 0, time_minutes: 720}
log: {wandb: "off"}
