# yaml-language-server: $schema=../schemas/study.json
# schedules.yaml on a CPU, with SmolLM2-135M.
#
#   megadistill study configs/studies/schedules_embedded.yaml --local --minutes 110
include: [schedules.yaml, _embedded.yaml]
name: schedules_embedded
results_dir: ./runs/figures/schedules_embedded
