# yaml-language-server: $schema=../schemas/run.json
# SFT and unconditioned distillation: the teacher sees only the question.
algorithm: {context: none}
