# yaml-language-server: $schema=../schemas/run.json
# Granite 4.0 350M, which has 100,352 tokens and its own chat template, teaches SmolLM2-135M-Instruct, which has
# 49,152. See docs/methods.md#teachers. First run
#
#   megadistill download ibm-granite/granite-4.0-350m@bd8a1497065c0d6ba1ef19af6b0d2b14bacf71c2
include: _instruct.yaml
name: cross_tokenizer
steps: 8
teachers:
  granite:
    path: ibm-granite/granite-4.0-350m@bd8a1497065c0d6ba1ef19af6b0d2b14bacf71c2
    tokenizer: own
algorithm:
  kind: mopd
  branches:
    general: {pool: general, teacher: granite}
  # The reverse KL on those of the student's top 16 tokens that the teacher also has.
  loss: {kind: top_k, size: 16, side: student}
