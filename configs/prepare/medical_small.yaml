# yaml-language-server: $schema=../schemas/prepare.json
# A smaller medical mixture for configs/embedded/camopd_medical_large.yaml, from two Hub datasets (100 MB):
#
#   megadistill prepare configs/prepare/medical_small.yaml --download-only    # needs network access
#   megadistill prepare configs/prepare/medical_small.yaml                    # writes ./data/medical_small.jsonl
name: medical_small
recipe:
  kind: mixture
  prompts: question
  parts:
    medmcqa:
      count: 3000
      source:
        hub: openlifescienceai/medmcqa
        revision: 91c6572c454088bf71b679ad90aa8dffcd0d5868
        files: ["data/train-*.parquet"]
        licence: Apache-2.0
      row: {format: medmcqa, id: id}
    medqa:
      count: 800
      source:
        hub: GBaker/MedQA-USMLE-4-options
        revision: 0fb93dd23a7339b6dcd27e241cb9b5eca62d4d18
        files: [phrases_no_exclude_train.jsonl]
        licence: CC BY 4.0
      row: {format: choices, answer: answer_idx, ignore: [answer]}
contamination: {benchmarks: {medical_heldout: packaged}}
unusable: 100
