# yaml-language-server: $schema=../schemas/study.json
# learning_rate.yaml on a CPU, with SmolLM2-135M.
#
#   megadistill study configs/studies/learning_rate_embedded.yaml --local --minutes 110
include: [learning_rate.yaml, _embedded.yaml]
name: learning_rate_embedded
factors:
  lr:
    half: [optimizer.lr=5.0e-5]
    same: [optimizer.lr=1.0e-4]
    twice: [optimizer.lr=2.0e-4]
    fourfold: [optimizer.lr=4.0e-4]
results_dir: ./runs/figures/learning_rate_embedded
