# yaml-language-server: $schema=../schemas/run.json
# camopd_medical.yaml, arranged to fit in 10 GB of memory on two cores.
include: camopd_medical.yaml
name: quickstart
# Activations take about 1.2 MB per token of a micro-batch on each rank. The system prompt that all
# sequences begin with is computed once per micro-batch.
batch: {micro_batch_tokens: 512, share_prefixes: true}
# One engine on both cores, because each engine holds its own copy of the model and of vLLM.
rollout: {engines: 1, threads: 2, max_num_seqs: 24}
