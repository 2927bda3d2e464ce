# yaml-language-server: $schema=../schemas/study.json
# The study of long_answers.yaml at the size of the CaMOPD paper's medical run: seven runs on 4 x 8 H100s, and an
# evaluation of each on IF-Eval and the paper's two medical benchmarks. It needs no judge. Prepare the models and
# prompts as docs/camopd.md describes, which also downloads the benchmarks.
#
#   megadistill convert merge Qwen/Qwen3-8B Intelligent-Internet/II-Medical-8B runs/paper_medical_average
#   megadistill study configs/studies/paper_medical.yaml configs/clusters/_mysite.yaml
name: paper_medical
methods:
  mopd: [configs/mopd/medical.yaml]
  camopd: [configs/camopd/medical.yaml]
  weighted-mopd: [configs/mopd/weighted_3_1.yaml]
single_seed: [weighted-mopd]
evaluation:
  config: configs/eval/_medical_study.yaml
  trade: [ifeval, medqa]
  serve:
    max_model_len: 40960
    engine: {max_num_seqs: 128}
    extra_body: {chat_template_kwargs: {enable_thinking: true}}
  models:
    base: Qwen/Qwen3-8B
    specialist: Intelligent-Internet/II-Medical-8B
    average: ./runs/paper_medical_average
  steps: {mopd: [20, 60], camopd: [20, 60]}
  # This job only submits the evaluation's own job arrays.
  resources: {nodes: 1, gpus_per_node: 0, cpus_per_node: 2, memory_gib: 8, exclusive: false, time_minutes: 120}
