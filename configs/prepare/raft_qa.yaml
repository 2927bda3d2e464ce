# yaml-language-server: $schema=../schemas/prepare.json
# The input of `megadistill refine` for RAFT: 2,000 of MedQuAD's 16,407 question-answer pairs, from the Hub (16 MB).
# The 375 steps of configs/raft/ are three epochs over that many rows, so change `count` and `steps` together.
#
#   megadistill prepare configs/prepare/raft_qa.yaml --download-only    # needs network access
#   megadistill prepare configs/prepare/raft_qa.yaml                    # writes ./data/raft_qa.jsonl
#
# To use your own data (JSONL, Parquet or CSV), replace `source` with files: [./mine.jsonl]. Set `row.format` if it
# has chat messages or instructions instead of pairs (docs/data.md).
name: raft_qa
recipe:
  kind: mixture
  prompts: question
  parts:
    medquad:
      source:
        hub: keivalya/MedQuad-MedicalQnADataset
        revision: 5b0961fbaa6d7f9c344c5d59c29943fb900c2eca
        files: [medDataset_processed.csv]
        licence: CC BY 4.0 (MedQuAD)
      row: {format: pairs, question: Question, answer: Answer}
      count: 2000
unusable: 100 # rows with an empty cell are skipped and counted
