# yaml-language-server: $schema=../schemas/run.json
# The data and settings of `tools/quickstart.sh --recover`. The domain task is to name the
# specialty that a medical question belongs to, such as "neurology".
precision: bf16
device: cpu
data:
  max_prompt_tokens: 224
  heldout_fraction: 0.2
  pools:
    medical:
      sources:
        - kind: file
          path: "packaged:medical_questions"
          prompt: question
          answer: topic
          ignore: [options, answer, explanation]
    general:
      sources:
        - {kind: packaged, name: general}
# Activations take about 1.2 MB per token of a micro-batch on each rank. The system prompt that all sequences begin
# with is computed once per micro-batch.
batch: {size: 16, micro_batch_tokens: 512, share_prefixes: true}
parallel: {dp: 2}
evaluate: {every: 0}
log: {wandb: "off"}
