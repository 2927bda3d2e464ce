# yaml-language-server: $schema=../schemas/study.json
# The quality cost of asynchronous and partial rollouts: CaMOPD on SmolLM2-135M, with three seeds. It uses the MedQuAD
# specialist, whose responses vary enough in length to have a tail.
#
#   megadistill train configs/recover/medquad_specialist.yaml    # that file says how to get the data
#   megadistill study configs/studies/miniature_staleness.yaml --local --minutes 110
include: ../clusters/_local.yaml
name: miniature_staleness
methods:
  synchronous: [configs/camopd/medical.yaml]
  stale: [configs/camopd/medical.yaml, rollout.max_staleness=2]
  partial: [configs/camopd/medical.yaml, rollout.tail=carry]
  # As in configs/camopd/medical_async.yaml, with weight updates while sequences are in flight.
  continuous: [configs/camopd/medical.yaml, rollout.max_staleness=2, rollout.tail=carry, rollout.dispatch=queue]
args:
  - configs/embedded/_medical.yaml
  - configs/embedded/_one_core.yaml
  - student.path=./runs/medquad_specialist/export
  - teachers.domain.path=./runs/medquad_specialist/export
  - data.pools.medical.template=plain
  - "data.pools.medical.sources=[{kind: file, path: ./data/medquad_short_6000.jsonl, prompt: question}]"
  - precision=fp32
  - batch.size=10
  - steps=16
  - rollout.max_tokens=192
  # A third of the responses reach the limit, so the default of 0.9 would carry nothing.
  - rollout.carry.after=0.5
  - rollout.max_num_seqs=32
  - "algorithm.importance={kind: mask, low: 0.5, high: 2.0}"
  - evaluate.every=8
  - evaluate.heldout.general.prompts=37
  - evaluate.heldout.domain.prompts=28
  - checkpoint.every=16
  - checkpoint.export=false
  - log.wandb=off
seeds: [0, 1, 2]
concurrency: 1
results_dir: ./runs/figures/miniature_staleness
