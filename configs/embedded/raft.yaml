# yaml-language-server: $schema=../schemas/campaign.json
# Compares RAFT with SFT on CPUs:
#
#   megadistill campaign submit configs/embedded/raft.yaml --local
#
# Omit --local to use the Slurm cluster of slurm/local_cluster.sh. The small instruct model refines the packaged
# answers, which are model-written and unreviewed. SFT and RAFT then train on them with three seeds each, and the
# report compares what they learn with what they forget. Allow about 40 minutes on two cores.
include: ../clusters/_local.yaml
name: raft_embedded
stages:
  model: {command: download, resources: {exclusive: false, memory_gib: 6}}
  refine: {command: refine, config: configs/embedded/raft_refine.yaml, needs: [model]}
  # The runs are sequential because each needs 15 GB of memory while it saves.
  sft_0: &sft
    command: train
    config: configs/embedded/raft_refined_sft.yaml
    args: [name=raft_embedded_sft_0, seed=0]
    needs: [refine]
  raft_0: &raft
    command: train
    config: configs/embedded/raft_refined.yaml
    args: [name=raft_embedded_raft_0, seed=0]
    needs: [sft_0]
  sft_1: {<<: *sft, args: [name=raft_embedded_sft_1, seed=1], needs: [raft_0]}
  raft_1: {<<: *raft, args: [name=raft_embedded_raft_1, seed=1], needs: [sft_1]}
  sft_2: {<<: *sft, args: [name=raft_embedded_sft_2, seed=2], needs: [raft_1]}
  raft_2: {<<: *raft, args: [name=raft_embedded_raft_2, seed=2], needs: [sft_2]}
  compare:
    command: report
    args:
      - runs/raft_embedded_sft_0
      - runs/raft_embedded_sft_1
      - runs/raft_embedded_sft_2
      - runs/raft_embedded_raft_0
      - runs/raft_embedded_raft_1
      - runs/raft_embedded_raft_2
      - --page=runs/raft_embedded/comparison.html
      - --plot=runs/raft_embedded/comparison.png
    needs: [raft_2]
    resources: {exclusive: false, memory_gib: 6}
  evaluate:
    command: eval
    config: configs/embedded/raft_eval.yaml
    needs: [raft_2]
  table:
    command: eval
    args:
      - compare
      - base=runs/raft_eval_embedded/results/base
      - sft=runs/raft_eval_embedded/results/sft_0,runs/raft_eval_embedded/results/sft_1,runs/raft_eval_embedded/results/sft_2
      - raft=runs/raft_eval_embedded/results/raft_0,runs/raft_eval_embedded/results/raft_1,runs/raft_eval_embedded/results/raft_2
      - --output=runs/raft_embedded/report
    needs: [evaluate]
    resources: {exclusive: false, memory_gib: 6}
