# yaml-language-server: $schema=../schemas/run.json
# The run of llama32_3b.yaml with megadistill's teacher prompt and balance instead of the paper's. See docs/raft.md.
include: llama32_3b.yaml
name: raft_medical_llama32_3b
algorithm: {teacher_prompt_style: unframed, balance: fixed}
