"""A text game and two tools, which the shipped configs use and which you can start from."""

import random
import re
from collections.abc import Iterator


class GuessNumber:
    """A guessing game in plain text, so it also suits models that cannot call tools."""

    def __init__(self, highest: int = 9) -> None:
        self.highest = highest
        self.secret = 0
        self.guess: int | None = None

    def reset(self, secret: int | None = None, **row: object) -> str:
        """Take the secret from the row, or draw one, and return the rules."""
        self.secret = random.randint(1, self.highest) if secret is None else int(secret)
        self.guess = None
        return f" Guess my number from 1 to {self.highest}. Answer with one number."

    def step(self, text: str) -> str | None:
        """Give a hint for the last number in the model's turn, or end the game if it is right."""
        numbers = re.findall(r"\b\d{1,9}\b", text)
        if not numbers:
            return "Answer with one number."
        self.guess = int(numbers[-1])
        if self.guess == self.secret:
            return None
        direction = "higher" if self.secret > self.guess else "lower"
        return f"My number is {direction} than {self.guess}. Guess again."

    def get_reward(self) -> float:
        """Return 1 for a win, and otherwise up to 0.5 for a close last guess."""
        if self.guess is None:
            return 0.0
        return 1 / (1 + abs(self.guess - self.secret))


def games(count: int = 64) -> Iterator[dict[str, str]]:
    """Yield prompts for a game whose `reset` supplies the task. This is a custom data source."""
    for number in range(1, count + 1):
        yield {"id": f"game-{number}", "prompt": f"Let's play round {number}."}


def add(a: int, b: int) -> int:
    """Add two integers.

    Args:
        a: The first term.
        b: The second term.
    """
    return a + b


def multiply(a: int, b: int) -> int:
    """Multiply two integers.

    Args:
        a: The first factor.
        b: The second factor.
    """
    return a * b
