# yaml-language-server: $schema=../schemas/run.json
# SmolLM2-360M-Instruct teaches the 135M model from a vLLM server of the job. See docs/methods.md#teachers. First run
#
#   megadistill download HuggingFaceTB/SmolLM2-360M-Instruct@a10cc1512eabd3dde888204e902eca88bddb4951
#
# To run the same teacher in the trainer, add teachers.large.serve=null and another name.
include: _instruct.yaml
name: served_teacher
steps: 8
teachers:
  large:
    path: HuggingFaceTB/SmolLM2-360M-Instruct@a10cc1512eabd3dde888204e902eca88bddb4951
    serve: {replicas: 1, tp: 1}
algorithm:
  kind: mopd
  branches:
    general: {pool: general, teacher: large}
  loss: {kind: top_k, size: 16, tail: true}
