# yaml-language-server: $schema=../schemas/study.json
# Selection on or off, against the general branch's loss scale (r_g). The CaMOPD paper does not say
# which r_g its "without selection" ablation used. Gradient clipping is off, because it would cancel
# r_g.
name: selection_scale
methods:
  camopd: [configs/camopd/medical.yaml, optimizer.clip_grad=0]
factors:
  selection:
    all: [algorithm.general.mass=1.0, algorithm.domain.mass=1.0]
    selected: []
  r_g:
    "1": [algorithm.general.scale=1.0]
    "2": [algorithm.general.scale=2.0]
