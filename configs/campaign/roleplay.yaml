# yaml-language-server: $schema=../schemas/campaign.json
# The paper's role-play recovery: train a domain teacher by SFT, run CaMOPD with it, and write a report.
#
#   megadistill prepare configs/prepare/coser.yaml
#   megadistill prepare configs/prepare/nemotron_10k.yaml
#   megadistill campaign submit configs/campaign/roleplay.yaml cluster.partition=hopper
#   megadistill status runs/camopd_roleplay_campaign
#
# It runs unattended, and submitting it again skips the finished stages. Copy this file and include your site's
# profile (configs/clusters/). Each train stage takes its nodes and GPUs from its own configuration.
include: ../clusters/_generic.yaml
name: camopd_roleplay_campaign
stages:
  teacher:
    command: train
    config: configs/sft/roleplay.yaml
  recover:
    command: train
    config: configs/camopd/roleplay.yaml
    needs: [teacher]
  report:
    command: report
    args: [runs/camopd_roleplay]
    needs: [recover]
    resources: {gpus_per_node: 0, cpus_per_node: 4, exclusive: false, time_minutes: 30}
