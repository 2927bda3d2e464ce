# yaml-language-server: $schema=../schemas/run.json
# SFT only. One engine samples the texts on which forgetting is measured.
algorithm: {kind: sft, pool: refined}
rollout: {engines: 1}
