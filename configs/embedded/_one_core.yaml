# yaml-language-server: $schema=../schemas/run.json
# Merge this over a run to use one core and about 8 GB of memory, so that two runs fit side by side.
batch: {micro_batch_tokens: 1024, share_prefixes: true}
parallel: {dp: 1, threads: 1}
rollout: {engines: 1, threads: 1}
cluster: {nodes: 1}
