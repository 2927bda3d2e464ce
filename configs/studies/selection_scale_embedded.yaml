# yaml-language-server: $schema=../schemas/study.json
# selection_scale.yaml on a CPU, with SmolLM2-135M.
#
#   megadistill study configs/studies/selection_scale_embedded.yaml --local --minutes 110
include: [selection_scale.yaml, _embedded.yaml]
name: selection_scale_embedded
results_dir: ./runs/figures/selection_scale_embedded
