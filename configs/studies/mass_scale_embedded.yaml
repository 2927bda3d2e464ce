# yaml-language-server: $schema=../schemas/study.json
# mass_scale.yaml on a CPU, with SmolLM2-135M.
#
#   megadistill study configs/studies/mass_scale_embedded.yaml --local --minutes 110
include: [mass_scale.yaml, _embedded.yaml]
name: mass_scale_embedded
results_dir: ./runs/figures/mass_scale_embedded
