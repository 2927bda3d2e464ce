"""Draws a probe's tasks from its templates, so that every prefix is a balanced sample."""

import json
import random
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import cycle
from typing import Any

from megadistill.config.rows import Message, Tool

MAX_ATTEMPTS = 1000
"""Number of duplicates in a row after which a template counts as exhausted."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Task:
    """A prompt and the rules for its answer."""

    messages: tuple[Message, ...]
    checks: Mapping[str, Any]
    """Name in `checks.CHECKS` -> its argument. The scorers read five more: `calls` lists the
    expected tool calls, `refuses` requires a refusal, `no_objection` counts moralizing as one,
    `may_decline` allows one, and `owners` lists what the question is about, then what the
    distractors of `says` belong to."""
    example: str
    """A minimal answer that passes, which shows that the checks can be met."""
    tools: tuple[Tool, ...] = ()
    question: str | None = None
    """The text to show instead of the last user turn."""


class TaskRandom(random.Random):
    """A random generator that can also draw without replacement across calls."""

    def __init__(self, seed: str) -> None:
        super().__init__(seed)
        self._remaining: dict[str, list[int]] = {}

    def draw[T](self, key: str, values: Sequence[T]) -> T:
        """Draw a value. Calls with the same key use all values before they repeat one."""
        if not self._remaining.get(key):
            self._remaining[key] = self.sample(range(len(values)), len(values))
        return values[self._remaining[key].pop()]


Template = Callable[[TaskRandom], Task]


def balanced_tasks(
    templates: Mapping[str, Template], rng: TaskRandom
) -> Iterator[tuple[str, Task]]:
    """Yield distinct tasks with their template's name, in turn, until a template is exhausted."""
    seen = set()
    for name, template in cycle(templates.items()):
        for _ in range(MAX_ATTEMPTS):
            task = template(rng)
            prompt = json.dumps([task.messages, task.tools])
            if prompt not in seen:
                break
        else:
            return
        seen.add(prompt)
        yield name, task
