# yaml-language-server: $schema=../schemas/study.json
# The number of general steps per domain step: fixed, or adapted to the conflict between gradients.
name: schedules
methods:
  3-to-1: [configs/camopd/medical.yaml]
  1-to-1: [configs/camopd/medical.yaml, algorithm.schedule.general=1]
  5-to-1: [configs/camopd/medical.yaml, algorithm.schedule.general=5]
  adaptive: [configs/mopd/counteraction.yaml]
