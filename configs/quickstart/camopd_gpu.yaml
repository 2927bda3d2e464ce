# yaml-language-server: $schema=../schemas/run.json
# The main job of tools/quickstart.sh --gpu, whose trainer and engine share one GPU.
include: [camopd.yaml, _gpu.yaml]
name: quickstart_gpu_job
student: {path: ./runs/quickstart_gpu_medical/export}
teachers:
  domain: {path: ./runs/quickstart_gpu_medical/export}
algorithm: {selection: scored}  # In bf16, the engine's log-probs differ slightly from the trainer's.
rollout: {placement: colocated, memory_fraction: 0.5}
