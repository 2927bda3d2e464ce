# yaml-language-server: $schema=../schemas/run.json
# The method of ../sft/sdft.yaml, with the rows, batches and optimizer of sft.yaml.
include: sft.yaml
name: long_answers_sdft
algorithm:
  kind: mopd
  branches:
    domain:
      pool: medical
      teacher: general
      teacher_context:
        kind: template
        text: |-
          {prompt}
          This is an example for a response to the question:
          {answer}
          Now answer with a response of your own, including the thinking process:
  loss: {kind: forward_kl}
  tokens: {kind: skip, tokens: 3}
