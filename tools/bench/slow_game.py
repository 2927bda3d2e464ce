"""The environment of the `trajectories` benchmark, apart from it so that workers start quickly."""

import time


class SlowGame:
    """A conversation partner who takes the row's `tool_s` seconds for each reply."""

    def reset(self, tool_s: float, num_turns: int, **_: object) -> None:
        """Start a conversation that ends with the model's turn number `num_turns`."""
        self.tool_s = tool_s
        self.num_replies = num_turns - 1

    def step(self, text: str) -> str | None:
        """Wait and ask for more, or accept the final answer."""
        if not self.num_replies:
            return None
        self.num_replies -= 1
        time.sleep(self.tool_s)
        return "Another short sentence, please."
