# yaml-language-server: $schema=../schemas/campaign.json
# raft.yaml on 400 question-answer pairs from MedQuAD, which takes hours on two cores. Download them first, on a
# machine with network access:
#
#   megadistill prepare configs/prepare/raft_qa.yaml --download-only
include: ../clusters/_local.yaml
name: raft_large
cluster: {time_minutes: 600}
stages:
  model: {command: prepare-model, resources: {exclusive: false, memory_gib: 6}}
  questions: {command: prepare, config: configs/prepare/raft_qa.yaml, resources: {exclusive: false, memory_gib: 6}}
  refine:
    command: refine
    config: configs/embedded/raft_refine.yaml
    args:
      - name=raft_refine_large
      - input.path=./data/raft_qa.jsonl
      - input.limit=400
      - rewrite.max_prompt_tokens=1024
      - diagnose.sample=200
    needs: [model, questions]
  # The runs are sequential, as in raft.yaml.
  sft_0: &sft
    command: train
    config: configs/embedded/raft_refined_sft.yaml
    args: [configs/embedded/_raft_large.yaml, name=raft_large_sft_0, seed=0]
    needs: [refine]
  raft_0: &raft
    command: train
    config: configs/embedded/raft_refined.yaml
    args: [configs/embedded/_raft_large.yaml, name=raft_large_raft_0, seed=0]
    needs: [sft_0]
  sft_1:
    <<: *sft
    args: [configs/embedded/_raft_large.yaml, name=raft_large_sft_1, seed=1]
    needs: [raft_0]
  raft_1:
    <<: *raft
    args: [configs/embedded/_raft_large.yaml, name=raft_large_raft_1, seed=1]
    needs: [sft_1]
  sft_2:
    <<: *sft
    args: [configs/embedded/_raft_large.yaml, name=raft_large_sft_2, seed=2]
    needs: [raft_1]
  raft_2:
    <<: *raft
    args: [configs/embedded/_raft_large.yaml, name=raft_large_raft_2, seed=2]
    needs: [sft_2]
  compare:
    command: report
    args:
      - runs/raft_large_sft_0
      - runs/raft_large_sft_1
      - runs/raft_large_sft_2
      - runs/raft_large_raft_0
      - runs/raft_large_raft_1
      - runs/raft_large_raft_2
      - --page=runs/raft_large/comparison.html
    needs: [raft_2]
    resources: {exclusive: false, memory_gib: 6}
