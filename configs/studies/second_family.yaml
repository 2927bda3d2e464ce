# yaml-language-server: $schema=../schemas/study.json
# The finalists of the long-answer study on Granite 4.0 350M, with its first 20 facts and fewer steps.
# The learning rates follow from the model's size, except for the last run's, which follows from the scale of its weights.
# See results/long_answers/README.md#on-granite.
#
#   megadistill study configs/studies/second_family.yaml --local
name: second_family
before:
  model: {command: download, args: [&base ibm-granite/granite-4.0-350m@bd8a1497065c0d6ba1ef19af6b0d2b14bacf71c2]}
  # Its three epochs are those of the anchored run, so it is also the SFT baseline.
  specialist:
    command: train
    config: configs/long_answers/specialist.yaml
    args:
      - name=granite_specialist
      - &start student.path=ibm-granite/granite-4.0-350m@bd8a1497065c0d6ba1ef19af6b0d2b14bacf71c2
      - &facts data.pools.medical.sources.0.limit=80
      - steps=30
      - batch.size=8
      - optimizer.lr=1.2e-4
      - parallel.dp=1
    needs: [model]
methods:
  camopd:
    - configs/long_answers/camopd.yaml
    - &student student.path=./runs/granite_specialist/export
    - &teacher teachers.domain.path=./runs/granite_specialist/export
    - steps=20
    - optimizer.lr=4e-5
  replayed: [configs/long_answers/replayed.yaml, *student, *teacher, steps=20, optimizer.lr=8e-5]
  anchored: [configs/long_answers/anchored.yaml, *start, steps=30, optimizer.lr=1.2e-4]
  anchored-slower: [configs/long_answers/anchored.yaml, *start, steps=30, optimizer.lr=3e-5]
args:
  - teachers.general.path=ibm-granite/granite-4.0-350m@bd8a1497065c0d6ba1ef19af6b0d2b14bacf71c2
  - *facts
  - batch.size=12
  - evaluate.every=30
  - evaluate.heldout.general.prompts=4
  - evaluate.answers.domain.prompts=4
  - checkpoint.every=30
  - parallel.dp=1
  - rollout.engines=1
seeds: [1]
trade: [general/forward_kl, domain/nll]
evaluation:
  config: configs/eval/_long_answers.yaml
  args: [benchmarks.ifeval.limit=100, benchmarks.key_terms.limit=20, shards.count=1, shards.concurrency=1]
  trade: [ifeval, key_terms]
  serve: {precision: fp32, max_model_len: 1024, engine: {max_num_seqs: 140, kv_cache_gib: 4}}
  models:
    base: *base
    specialist: ./runs/granite_specialist/export
concurrency: 1
