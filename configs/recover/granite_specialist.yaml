# yaml-language-server: $schema=../schemas/run.json
# A Banking77 specialist whose base model calls tools and speaks several languages. banking77_specialist.yaml says how to
# get its file.
include: banking77_specialist.yaml
name: granite_specialist
student: {path: ibm-granite/granite-4.0-350m@bd8a1497065c0d6ba1ef19af6b0d2b14bacf71c2}
steps: 60
optimizer: {lr: 1.5e-4, warmup_steps: 4}
