# yaml-language-server: $schema=../schemas/run.json
# The arithmetic problems of the reward example, which its evaluation uses too.
include: _data.yaml
data:
  pools:
    sums:
      sources:
        - {kind: reasoning_gym, tasks: [chain_sum], size: 2000, kwargs: {max_terms: 2, max_digits: 2}}
