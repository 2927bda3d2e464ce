"""Write the games of the comparison of executed and recorded trajectories to `data`."""

import json
import random
from pathlib import Path
from typing import Any

from tools.environment_proof.game import TURNS, GuessTheNumber

OPENING = "Let's play."
SEEDS = {"train": range(1000), "validation": range(1000, 1100), "test": range(2000, 2100)}


def recorded(seed: int) -> dict[str, Any]:
    """Record a scripted player, who guesses near the middle of the remaining numbers."""
    game, rng = GuessTheNumber(), random.Random(f"player {seed}")
    reply: str | None = OPENING + game.reset(seed)
    low, high, guess = 1, 20, 0
    messages: list[dict[str, str]] = []
    while reply is not None and len(messages) < 2 * TURNS:
        if messages:
            low, high = (guess + 1, high) if "higher" in reply else (low, guess - 1)
        guess = min(high, max(low, (low + high) // 2 + rng.randint(0, 1)))
        move = f"[{guess}]"
        messages += [{"role": "user", "content": reply}, {"role": "assistant", "content": move}]
        reply = game.step(move)
    return {"id": f"game-{seed}", "messages": messages}


def main() -> None:
    """Write the recorded games, and the seeds of the games to play."""
    files = {"recorded": [recorded(seed) for seed in SEEDS["train"]]}
    for name, seeds in SEEDS.items():
        files[name] = [{"id": f"game-{seed}", "prompt": OPENING, "game": seed} for seed in seeds]
    for name, rows in files.items():
        text = "".join(f"{json.dumps(row)}\n" for row in rows)
        Path(f"data/guess_{name}.jsonl").write_text(text, encoding="utf-8")


if __name__ == "__main__":
    main()
