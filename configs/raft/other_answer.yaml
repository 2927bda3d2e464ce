# yaml-language-server: $schema=../schemas/run.json
# Control experiment: the teacher sees the answer to a different question.
include: [llama32_3b.yaml]
name: raft_other_answer_llama32_3b
algorithm: {context: other}
