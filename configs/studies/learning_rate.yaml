# yaml-language-server: $schema=../schemas/study.json
# Each method at four learning rates, because a single rate favors the method it was tuned for. The
# report also compares the methods at their best rates.
name: learning_rate
methods:
  vanilla: [configs/mopd/medical.yaml]
  camopd: [configs/camopd/medical.yaml]
  relaxed-opd: [configs/mopd/relaxed_opd.yaml]
  gkd: [configs/mopd/gkd.yaml]
factors:
  lr:
    half: [optimizer.lr=1.0e-6]
    same: [optimizer.lr=2.0e-6]
    twice: [optimizer.lr=4.0e-6]
    fourfold: [optimizer.lr=8.0e-6]
tuned: lr
