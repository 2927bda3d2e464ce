# The comparison on CPUs, with SmolLM2-135M. Every method gets one core.
name: methods
results_dir: results/methods
base:
  path: HuggingFaceTB/SmolLM2-135M-Instruct@12fd25f77366fa6b3b4b768ec3050bf629380bac
  precision: fp32
  max_model_len: 1024
  engine: {max_num_seqs: 96, threads: 1, kv_cache_gib: 3}
before:
  model: {command: download, resources: &no_gpu {gpus_per_node: 0}}
  larger: {command: download, args: [HuggingFaceTB/SmolLM2-360M-Instruct@a10cc1512eabd3dde888204e902eca88bddb4951], resources: *no_gpu}
  labels: {command: train, config: configs/recover/banking77_specialist.yaml, needs: [model]}
  facts: {command: train, config: configs/recover/tofu_specialist.yaml, needs: [model]}
  refine: {command: refine, config: tools/compare_methods/methods/refine.yaml, needs: [model, larger]}
domains:
  labels:
    specialist: ./runs/banking77_specialist/export
    needs: [labels]
    train: {path: ./data/banking77_train.csv, prompt: text, answer: category}
    test: {path: ./data/banking77_test.csv, prompt: text, answer: category}
    answer_tokens: 20
  facts:
    specialist: ./runs/tofu_specialist/export
    needs: [facts]
    train: {path: ./data/tofu_train.jsonl, prompt: question, answer: answer}
    test: {path: ./data/tofu_paraphrased.jsonl, prompt: question, answer: answer, ignore: [wrong_answers]}
    answer_tokens: 64
    are_facts: true
factors:
  domain: {labels: [], facts: []}
methods:
  recover: [tools/compare_methods/methods/recover.yaml, minutes=19]
  replay: [tools/compare_methods/methods/replay.yaml, minutes=19]
  camopd: [tools/compare_methods/methods/camopd.yaml]
  mopd: [tools/compare_methods/methods/mopd.yaml]
  specialize: [tools/compare_methods/methods/specialize.yaml, minutes=12]
  sft: [tools/compare_methods/methods/sft.yaml, minutes=19]
  raft: [tools/compare_methods/methods/raft.yaml, minutes=19]
# A recovery has 28 minutes to make its model, and a specialization has 19. A method that samples its rows trains for less.
args: [minutes=28]
settings:
  # The recipes' default rate is 3e-4.
  labels:
    recover: {rates: [1.0e-4, 3.0e-4]}
    replay: {rates: [5.0e-5, 1.5e-4]}
    camopd: {rates: [3.0e-5, 1.0e-4]}
    mopd: {rates: [3.0e-5, 1.0e-4]}
    specialize: {rates: [3.0e-4, 6.0e-4]}
    sft: {rates: [2.0e-4, 5.0e-4]}
    raft: {rates: [2.0e-4, 5.0e-4], args: [rollout.max_tokens=20]}    # A label cannot be rewritten.
  facts:
    # A recovery has 35 minutes here.
    recover: {rates: [1.0e-4, 3.0e-4], args: [minutes=28]}
    replay: {rates: [5.0e-5, 1.5e-4], args: [minutes=28]}
    camopd: {rates: [3.0e-5, 1.0e-4], args: [minutes=35]}
    mopd: {rates: [3.0e-5, 1.0e-4], args: [minutes=35]}
    specialize: {rates: [3.0e-4, 6.0e-4]}
    sft: {rates: [2.0e-4, 6.0e-4]}
    raft:
      rates: [2.0e-4, 6.0e-4]
      args: ["data.pools.domain.sources=[{kind: file, path: ./runs/methods_refine/refined.jsonl, prompt: question, answer: answer}]"]
      needs: [refine]
scoring:
  out_of_scope: ./data/clinc_full.json
  probes: [answers, format, system_prompt, multi_turn, arithmetic, code]
headline: [base-labels, specialist-labels, router-labels, recover-labels, replay-labels]
seeds: [0, 1, 2]
concurrency: 1
