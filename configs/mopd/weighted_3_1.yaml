# yaml-language-server: $schema=../schemas/run.json
# The control for CaMOPD's alternation. Its cycle gives the general branch three updates in four, so
# these mixed steps weight the two losses 3:1 as well as drawing their prompts in that ratio.
include: mixed_3_1.yaml
name: weighted_3_1_medical
algorithm:
  branches:
    general: {scale: 3.0}
