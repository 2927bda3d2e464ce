# yaml-language-server: $schema=../schemas/run.json
# The data and settings that the two runs of tools/quickstart.sh share. The domain is 24 health answers, each with
# three wordings of its question. All rows are model-written and unreviewed.
precision: fp32
device: cpu
data:
  max_prompt_tokens: 96
  pools:
    medical: {sources: [{kind: file, path: "packaged:health_training"}]}
# The system prompt that all sequences begin with is computed once per micro-batch.
batch: {size: 8, micro_batch_tokens: 1024, share_prefixes: true}
parallel: {dp: 2}
cluster: {nodes: 1, gpus_per_node: 0, rollout_nodes: 0, time_minutes: 720}
log: {wandb: "off"}
