# yaml-language-server: $schema=../schemas/run.json
# The specialist of tools/quickstart.sh --gpu.
include: [specialist.yaml, _gpu.yaml]
name: quickstart_gpu_medical
