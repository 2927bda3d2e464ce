# yaml-language-server: $schema=../schemas/prepare.json
# CaMOPD's 10,000 general prompts, drawn from the categories of Nemotron-Post-Training-Dataset-v1 in proportion to
# their row counts: 761 code, 821 math, 8,294 STEM and 124 tool-calling prompts. `departures` lists the differences
# from the paper. The download is about 2.4 GB, estimated from published file sizes.
name: nemotron_10k
recipe:
  kind: mixture
  total: 10000
  parts:
    code:
      weight: 1896395
      source:
        hub: nvidia/OpenCodeReasoning
        revision: 20a1ca19c0d050fe9057fc08339d6b370ec1c67a
        licence: CC BY 4.0
        files: [split_0/train-00000-of-00030.parquet]
      row: {format: pairs, question: input, answer: output, ignore: [solution]}
      where: {dataset: code_contests}
    math:
      weight: 2044407
      source: &nemotron
        hub: nvidia/Nemotron-Post-Training-Dataset-v1
        revision: 74e23eb6f830fef4a9e96a92f6f6262214cbb9a8
        licence: CC BY 4.0
        files: ["data/math-*.parquet"]
        shards: 2 # of 159; a shard has about 13,000 rows, and a problem about 12
      row: &chat {format: messages}
    stem:
      weight: 20662167
      source: {<<: *nemotron, files: ["data/stem-*.parquet"], shards: 6} # of 660
      row: *chat
    tool:
      weight: 310051
      source: {<<: *nemotron, files: ["data/tool-*.parquet"], shards: 1} # of 13
      row: {format: messages, tools: metadata.tools}
      until_tool_call: true
contamination:
  benchmarks:
    ifeval: packaged
    arena_hard_hp: packaged
    arena_hard_cw: packaged
    hmmt25: hub
    zebralogic: hub
    livecodebench_v6: hub
    livebench: hub
  unchecked:
    gpqa_diamond: >-
      Its data set is gated: accept the terms of Idavidrein/gpqa on the Hub and run `hf auth login` first.
    livecodebench_v5: >-
      Its questions come only with 2.4 GB of hidden tests. The code prompts are limited to CodeContests, which was
      published in 2022, before LiveCodeBench's earliest problems (May 2023).
tokenizer: Qwen/Qwen3-8B
unusable: 10000 # Nemotron leaves prompts from other data sets blank; the card counts such rows
departures:
  - >-
    There are no chat prompts, where the paper's proportions give 291. Nemotron's chat split has empty user turns,
    which must be restored from the gated LMSYS-Chat-1M. The other categories share those prompts in proportion.
  - >-
    The code prompts come from OpenCodeReasoning, NVIDIA's collection of competitive programming problems, because
    Nemotron's code split has the placeholder `-` instead of its prompts.
  - >-
    The math, STEM and tool-calling prompts are drawn from a few evenly spaced shards of each split, not from all 203 GB.
    Topics that occur only in other shards are missing.
  - >-
    A tool-calling prompt includes the tool definitions from Nemotron's metadata field, and ends before the first tool
    call. The paper does not say whether its prompts include them, or where it cuts a conversation.
  - >-
    Near duplicates and prompts that contain a benchmark's item are removed. The paper describes neither step.
