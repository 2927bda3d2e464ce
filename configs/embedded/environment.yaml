# yaml-language-server: $schema=../schemas/run.json
# Multi-turn rollouts in a number-guessing game. The student learns from the game's reward, while the original model
# scores the same trajectories and limits the drift. Twelve steps take about ten minutes of one core's time, and are too
# few for a clear gain in reward. See docs/rewards.md#tools-and-environments.
include: _instruct.yaml
name: environment
steps: 12
teachers:
  original: {path: HuggingFaceTB/SmolLM2-135M-Instruct@12fd25f77366fa6b3b4b768ec3050bf629380bac}
algorithm:
  kind: mopd
  branches:
    game:
      pool: games
      teacher: original
      environment:
        import_path: megadistill.environments.examples:GuessNumber
        max_turns: 3
        max_turn_tokens: 12
      rewards:
        closeness: {kind: environment, weight: 4.0}
data:
  pools:
    games:
      sources:
        - {kind: custom, import_path: "megadistill.environments.examples:games"}
batch: {size: 4, responses: 4}
optimizer: {lr: 4.0e-5, warmup_steps: 2}
rollout: {max_tokens: 96}  # The whole trajectory, including the game's replies.
evaluate: {every: 0}
