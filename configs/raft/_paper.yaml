# yaml-language-server: $schema=../schemas/run.json
# The RAFT paper's teacher prompt (Appendix H) and balance (Eq. 11 and 12), in place of the defaults. See docs/raft.md.
algorithm: {kind: raft, teacher_prompt_style: chat, balance: ema}
