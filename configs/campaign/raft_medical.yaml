# yaml-language-server: $schema=../schemas/campaign.json
# RAFT end to end: refine the answers, train SFT and RAFT with three seeds each, and compare them.
#
#   megadistill campaign submit configs/campaign/raft_medical.yaml cluster.partition=hopper
#   megadistill status runs/raft_medical_campaign
#
# No external endpoints are needed, because the fusion job serves its own models. Copy this file and include your
# site's profile (configs/clusters/). The data is MedQuAD, unless you name your own file in
# configs/prepare/raft_qa.yaml. Run this once on a node with network access:
#
#   megadistill prepare configs/prepare/raft_qa.yaml --download-only
#   hf download meta-llama/Llama-3.2-3B-Instruct && hf download Qwen/Qwen3-32B
include: ../clusters/_generic.yaml
name: raft_medical_campaign
stages:
  prepare:
    command: prepare
    config: configs/prepare/raft_qa.yaml
    resources: {gpus_per_node: 0, cpus_per_node: 8, exclusive: false, time_minutes: 120}
  refine: # submits its own job arrays, and does not hold a node while it waits for them
    command: refine
    config: configs/refine/raft_served.yaml
    args: [name=raft_medical_refine, input.path=./data/raft_qa.jsonl]
    needs: [prepare]
    resources: {gpus_per_node: 0, cpus_per_node: 2, exclusive: false, time_minutes: 120}
  sft_0: &sft
    command: train
    config: configs/raft/llama32_3b.yaml
    args: [configs/raft/_data_raw.yaml, configs/raft/_objective_sft.yaml, name=raft_medical_sft_0, seed=0]
    needs: [refine]
  sft_1: {<<: *sft, args: [configs/raft/_data_raw.yaml, configs/raft/_objective_sft.yaml, name=raft_medical_sft_1, seed=1]}
  sft_2: {<<: *sft, args: [configs/raft/_data_raw.yaml, configs/raft/_objective_sft.yaml, name=raft_medical_sft_2, seed=2]}
  raft_0: &raft
    command: train
    config: configs/raft/llama32_3b.yaml
    args: [name=raft_medical_raft_0, seed=0]
    needs: [refine]
  raft_1: {<<: *raft, args: [name=raft_medical_raft_1, seed=1]}
  raft_2: {<<: *raft, args: [name=raft_medical_raft_2, seed=2]}
  compare:
    command: report
    args:
      - runs/raft_medical_sft_0
      - runs/raft_medical_sft_1
      - runs/raft_medical_sft_2
      - runs/raft_medical_raft_0
      - runs/raft_medical_raft_1
      - runs/raft_medical_raft_2
      - --page=runs/raft_medical_campaign/comparison.html
    needs: [sft_0, sft_1, sft_2, raft_0, raft_1, raft_2]
    resources: {gpus_per_node: 0, cpus_per_node: 4, exclusive: false, time_minutes: 30}
  evaluate:
    command: eval
    config: configs/eval/raft_medical.yaml
    needs: [sft_0, sft_1, sft_2, raft_0, raft_1, raft_2]
    resources: {gpus_per_node: 0, cpus_per_node: 2, exclusive: false, time_minutes: 120}
  table:
    command: eval
    args:
      - compare
      - base=runs/raft_medical_eval/results/base
      - sft=runs/raft_medical_eval/results/sft_0,runs/raft_medical_eval/results/sft_1,runs/raft_medical_eval/results/sft_2
      - raft=runs/raft_medical_eval/results/raft_0,runs/raft_medical_eval/results/raft_1,runs/raft_medical_eval/results/raft_2
      - --output=runs/raft_medical_campaign/report
    needs: [evaluate]
    resources: {gpus_per_node: 0, cpus_per_node: 4, exclusive: false, time_minutes: 30}
