# yaml-language-server: $schema=../schemas/study.json
# The fraction of gap mass that is selected (rho) against the general branch's loss scale (r_g).
# Gradient clipping is off, because it would cancel r_g.
name: mass_scale
methods:
  camopd: [configs/camopd/medical.yaml, optimizer.clip_grad=0]
factors:
  rho:
    "0.6": [algorithm.general.mass=0.6, algorithm.domain.mass=0.6]
    "0.8": [algorithm.general.mass=0.8, algorithm.domain.mass=0.8]
  r_g:
    "1": [algorithm.general.scale=1.0]
    "2": [algorithm.general.scale=2.0]
    "3": [algorithm.general.scale=3.0]
