"""The rollout engines as the training loop uses them; `EnginePool` is the real one."""

from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Protocol

import torch

from megadistill.types import Prompt, Rollout
from megadistill.weight_sync.broadcast import Sent

Finished = Callable[[int, Rollout], bool]
"""Takes a prompt's index and the response to it; whether the others may be cut now."""

FIRST_TEACHER_VERSION = 1_000_000
"""Lies above every version of a student, which is the number of its steps."""


def teacher_version(index: int) -> int:
    """Weights version under which a run's `index`-th teacher is published to sample held-out texts."""
    return FIRST_TEACHER_VERSION + index


class RolloutEngine(Protocol):
    """Samples responses with the student's published weights."""

    def generate(
        self,
        prompts: Sequence[Prompt | Rollout],
        seeds: Sequence[int],
        *,
        expected_version: int,
        max_tokens: int | None = None,
        finished: Finished | None = None,
        step_size: int | None = None,
    ) -> list[Rollout]:
        """One response to each prompt, in the order of `prompts`, all of `expected_version`.

        A rollout among the prompts was cut, and goes on. `finished` is told at once of each that is
        not, by any thread. Of prompts for several steps, `step_size` each, those of the first go first.
        """

    def publish(self, version: int, files: Sequence[Path], checksum: str) -> None:
        """Load new weights, and return once every engine has confirmed their checksum."""

    def stream(self, version: int, tensors: Iterable[tuple[str, torch.Tensor]]) -> Sent:
        """The same with weights from this process's memory."""

    def sleep(self) -> None:
        """Give the GPUs' memory to the trainer (colocated placement); nothing on a CPU."""

    def wake(self) -> None:
        """Take the GPUs' memory back."""
