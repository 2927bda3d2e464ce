# yaml-language-server: $schema=../schemas/run.json
# The changes that move the quickstart's runs to one GPU.
precision: bf16
device: cuda
parallel: {dp: 1}
cluster: {gpus_per_node: 1}
