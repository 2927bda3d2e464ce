# yaml-language-server: $schema=../schemas/study.json
# Both papers at their own length, on a 135M model and long medical answers: CaMOPD against vanilla MOPD for 120
# steps, and RAFT against SFT for three epochs. The replayed and anchored runs are our alternatives to them.
# results/long_answers/README.md shows how to get the rows. Runs that have saved results are skipped, so add
# results_dir=null to repeat them. paper_medical.yaml is the same study at the paper's size.
#
#   megadistill study configs/studies/long_answers.yaml --local
name: long_answers
before:
  model: {command: download}
  specialist: {command: train, config: configs/long_answers/specialist.yaml, needs: [model]}
  # The number is the specialist's share in percent.
  average-25:
    command: convert
    args: [merge, &base HuggingFaceTB/SmolLM2-135M-Instruct@12fd25f77366fa6b3b4b768ec3050bf629380bac, &specialist ./runs/long_answers_specialist/export, ./runs/long_answers_average_25, --weight=3, --weight=1]
    needs: [specialist]
  average-50:
    command: convert
    args: [merge, *base, *specialist, ./runs/long_answers_average_50]
    needs: [specialist]
  average-75:
    command: convert
    args: [merge, *base, *specialist, ./runs/long_answers_average_75, --weight=1, --weight=3]
    needs: [specialist]
methods:
  mopd: [configs/long_answers/mopd.yaml]
  camopd: [configs/long_answers/camopd.yaml]
  weighted-mopd: [configs/long_answers/weighted_mopd.yaml]
  replayed: [configs/long_answers/replayed.yaml]
  sft: [configs/long_answers/sft.yaml]
  raft: [configs/long_answers/raft.yaml]
  anchored: [configs/long_answers/anchored.yaml]
seeds: [1, 0, 2]  # Only the first is also scored at earlier steps.
single_seed: [weighted-mopd, sft, raft]
trade: [general/forward_kl, domain/nll]
evaluation:
  config: configs/eval/_long_answers.yaml
  trade: [ifeval, key_terms]
  serve: {precision: fp32, max_model_len: 1024, engine: {max_num_seqs: 96, kv_cache_gib: 3}}
  models:
    base: *base
    specialist: *specialist
    average: ./runs/long_answers_average_75  # chosen by configs/eval/long_answers_validation.yaml
  steps: {mopd: [20, 60], camopd: [20, 60], sft: [10, 20, 30]}
concurrency: 1
results_dir: results/long_answers/saved
