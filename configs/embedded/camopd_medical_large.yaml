# yaml-language-server: $schema=../schemas/run.json
# camopd_medical.yaml with more data. Prepare the medical prompts with configs/prepare/medical_small.yaml, and
# download GSM8K (5 MB) into the Hugging Face cache:
#
#   hf download --repo-type dataset openai/gsm8k --revision cc7b047b6e5bb11b4f1af84efc572db110a51b3c
include: camopd_medical.yaml
name: camopd_medical_embedded_large
steps: 60
batch: {size: 64}
data:
  max_dropped_fraction: 0.35  # Long MedQA questions and reasoning-gym tasks are left out, to keep the run small.
  pools:
    medical:
      sources:
        - {kind: file, path: ./data/medical_small.jsonl, prompt: question, options: options}
    general:
      sources:
        - {kind: packaged, name: general}
        - kind: dataset
          path: openai/gsm8k
          revision: cc7b047b6e5bb11b4f1af84efc572db110a51b3c
          subset: main
          prompt: question
          limit: 2000
        - {kind: reasoning_gym, size: 1000}
