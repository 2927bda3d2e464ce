# yaml-language-server: $schema=../schemas/run.json
# Merge this over the medical CPU run to use published prompts: MedMCQA and MedQA for the domain, and GSM8K with the
# packaged prompts for general ability. Fetch them first:
#
#   megadistill prepare configs/prepare/medical_small.yaml
#   curl -L -o data/gsm8k_train.jsonl https://raw.githubusercontent.com/openai/grade-school-math/master/grade_school_math/data/train.jsonl
# Long questions are skipped, so that a rank's share of the batch fits into one micro-batch.
batch: {micro_batch_tokens: 2048}
data:
  split: id  # as in the published studies and the specialists that they use
  max_prompt_tokens: 168
  max_dropped_fraction: 0.3  # The long questions are about a fifth of the medical pool.
  pools:
    medical:
      template: medical
      sources: [{kind: file, path: ./data/medical_small.jsonl, prompt: question, options: options}]
    general:
      sources:
        - {kind: packaged, name: general}
        - {kind: file, path: ./data/gsm8k_train.jsonl, prompt: question, limit: 500}
    authored:
      template: medical
      sources: [{kind: packaged, name: medical}]
evaluate:
  heldout:
    general: {pool: general, teacher: general, prompts: 48, max_tokens: 40}
    domain: {pool: medical, teacher: domain, prompts: 48, max_tokens: 40}
  answers:
    references: {pool: authored, prompts: 28}
