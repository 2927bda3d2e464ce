# yaml-language-server: $schema=../schemas/run.json
# The proximal teacher of TROPD (arXiv:2607.04751): distills toward 0.2 x teacher + 0.8 x student, so that no
# advantage is below log(0.8). The formula and the value are those of NeMo-RL's implementation and its example.
include: medical.yaml
name: proximal_teacher_medical
algorithm:
  advantage: {proximal: 0.2}
