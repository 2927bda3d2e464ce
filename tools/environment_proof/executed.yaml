# The student plays six games in each step.
include: _recovery.yaml
name: guess_executed
algorithm:
  branches:
    game:
      environment: {import_path: "tools.environment_proof.game:GuessTheNumber", max_turns: 6, max_turn_tokens: 16}
  schedule: {kind: mixed, shares: {game: 6, domain: 6}}
data:
  pools:
    game: {sources: [{kind: file, path: ./data/guess_train.jsonl}]}
batch: {size: 12}
rollout: {max_tokens: 384}
