# yaml-language-server: $schema=../schemas/prepare.json
# CaMOPD's 10,000 medical prompts: 4,000 from MedMCQA, 3,000 from MedReason, 2,000 from the English Medical-R1-Distill-Data
# and 1,000 from m23k. The run's `template: medical` wraps each question in the paper's prompt, as a multiple-choice
# question if it has options and as an open question otherwise.
name: medical_10k
recipe:
  kind: mixture
  prompts: question
  parts:
    medmcqa:
      count: 4000
      source:
        hub: openlifescienceai/medmcqa
        revision: 91c6572c454088bf71b679ad90aa8dffcd0d5868
        licence: Apache-2.0
        files: ["data/train-*.parquet"]
      row: {format: medmcqa, id: id}
    medreason:
      count: 3000
      source:
        hub: UCSC-VLAA/MedReason
        revision: 7fc0ddb80653c839be359ac4496ec6ee00bdd52f
        licence: Apache-2.0
        files: [ours_quality_33000.jsonl]
      row: {format: choices}
      prompts_only: true # its answers are prose that often names no option, and the run does not use them
      exclude: {dataset_name: [MedXpert, MMLU, Humanity]}
    medical_r1:
      count: 2000
      source:
        hub: FreedomIntelligence/Medical-R1-Distill-Data
        revision: 3491deecebe1973a2d7370b824f4b41be29dcf1a
        licence: Apache-2.0
        files: [medical_r1_distill_sft.json]
      row: {format: pairs, answer: response (content)}
    m23k:
      count: 1000
      source:
        hub: UCSC-VLAA/m23k-tokenized # not pinned; the card records the commit that was read
        licence: see the data set's page
        files: ["data/train-*.parquet"]
      row: {format: choices, question: prompt, options: prompt, answer: answer_letter, ignore: [reasoning, text]}
contamination:
  benchmarks:
    medqa: hub
    medxpertqa: hub
tokenizer: Intelligent-Internet/II-Medical-8B
unusable: 1000 # questions whose options cannot be parsed; the card counts them
departures:
  - >-
    MedReason's rows from MedXpertQA are left out, because they come from the test split that the paper evaluates on.
    So are its rows from two other evaluation sets, MMLU and Humanity's Last Exam. The paper mentions no such filter.
  - >-
    Near duplicates, which the four sources share, and prompts that contain a MedQA or MedXpertQA test question are
    removed and replaced by other rows. The paper describes neither step.
