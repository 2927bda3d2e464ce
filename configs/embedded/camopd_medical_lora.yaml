# yaml-language-server: $schema=../schemas/run.json
# CaMOPD with LoRA on CPUs. The domain teacher is the frozen student without its adapters, so only two models are
# in memory instead of three.
include: camopd_medical.yaml
name: camopd_medical_lora_embedded
student:
  lora: {rank: 16, alpha: 32}
optimizer: {lr: 1.0e-3}
