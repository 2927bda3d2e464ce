# The model of thinker.yaml, trained for nine epochs on 96 facts without thoughts.
include: specialist.yaml
name: thinking_tofu_specialist
student: {path: ./runs/thinker/export}
steps: 54
data:
  pools:
    domain:
      sources: [{kind: file, path: ./data/thinking_tofu_train.jsonl, prompt: question, answer: answer}]
