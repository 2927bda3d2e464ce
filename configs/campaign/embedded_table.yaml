# yaml-language-server: $schema=../schemas/campaign.json
# Trains and compares five models on CPUs: SmolLM2-135M-Instruct, its medical specialist, the average of their
# weights, and the specialist after vanilla MOPD and after CaMOPD.
#
#   megadistill campaign submit configs/campaign/embedded_table.yaml
#   megadistill status runs/embedded_table
#
# It needs Slurm, for example from slurm/local_cluster.sh, and writes runs/eval_embedded/report/table.md.
# The training runs are sequential because each needs 20 GB of memory.
include: ../clusters/_local.yaml
name: embedded_table
stages:
  model:
    command: download
    resources: {exclusive: false, memory_gib: 6}
  specialist:
    command: train
    config: configs/embedded/sft_medical.yaml
    needs: [model]
  recover:
    command: train
    config: configs/embedded/camopd_medical.yaml
    needs: [specialist]
  vanilla:
    command: train
    config: configs/embedded/mopd_medical.yaml
    needs: [recover]
  merged:
    command: convert
    args: [merge, HuggingFaceTB/SmolLM2-135M-Instruct@12fd25f77366fa6b3b4b768ec3050bf629380bac, "cache:smollm2-135m-medical", ./runs/merged_embedded]
    needs: [specialist]
    resources: {exclusive: false, cpus_per_node: 1, memory_gib: 6}
  table:
    command: eval
    config: configs/eval/embedded.yaml
    needs: [recover, vanilla, merged]
    resources: {exclusive: false, cpus_per_node: 1, memory_gib: 6}
