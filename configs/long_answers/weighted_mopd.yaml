# yaml-language-server: $schema=../schemas/run.json
# Vanilla MOPD with CaMOPD's share of prompts and weights, but without its alternation and selection. CaMOPD takes three
# general steps for each domain step, and gradient clipping cancels their scale, so both prompts and losses are 3:1.
include: mopd.yaml
name: long_answers_weighted_mopd
algorithm:
  branches:
    general: {scale: 3.0}
  schedule: {kind: mixed, shares: {general: 3, domain: 1}}
