# yaml-language-server: $schema=../schemas/run.json
# CaMOPD's "without selection" ablation with r_g = 2. The paper does not say which r_g it used.
include: medical.yaml
name: no_selection_scale_2_medical
algorithm:
  general: {mass: 1.0, scale: 2.0}
  domain: {mass: 1.0}
