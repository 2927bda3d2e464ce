# yaml-language-server: $schema=../schemas/refine.json
# Like raft_medical.yaml, but without external endpoints. One job on an 8-GPU node serves the fusion model (four
# GPUs) and a second judge (two GPUs) with vLLM, and shuts them down when it is done.
include: raft_medical.yaml
name: raft_served_refine
models:
  qwen3-32b:
    kind: serve
    path: Qwen/Qwen3-32B
    engine: {tp: 4}
    extra_body: {chat_template_kwargs: {enable_thinking: false}}
  gpt-oss-120b:
    kind: serve
    path: openai/gpt-oss-120b
    engine: {tp: 2}
    extra_body: {reasoning_effort: low}
fusion:
  judges: [gpt-oss-120b, qwen3-32b]
cluster: {gpus_per_node: 8}
