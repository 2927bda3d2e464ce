# The student makes the next move in 24 recorded positions in each step, which is about as many as six games have.
include: _recovery.yaml
name: guess_recorded
algorithm:
  schedule: {kind: mixed, shares: {game: 24, domain: 6}}
data:
  pools:
    game: {sources: [{kind: file, path: ./data/guess_recorded.jsonl}], turns: all}
batch: {size: 30}
rollout: {max_tokens: 16}
