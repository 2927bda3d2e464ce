# yaml-language-server: $schema=../schemas/campaign.json
# The CaMOPD example for CPUs as a campaign:
#
#   megadistill campaign submit configs/campaign/embedded.yaml --local
#
# Omit --local to use the Slurm cluster that slurm/local_cluster.sh starts.
include: ../clusters/_local.yaml
name: embedded_campaign
stages:
  model:
    command: prepare-model
    resources: {exclusive: false, memory_gib: 6}
  specialist:
    command: train
    config: configs/embedded/sft_medical.yaml
    needs: [model]
  recover:
    command: train
    config: configs/embedded/camopd_medical.yaml
    needs: [specialist]
  report:
    command: report
    args: [runs/camopd_medical_embedded]
    needs: [recover]
    resources: {exclusive: false, memory_gib: 6}
