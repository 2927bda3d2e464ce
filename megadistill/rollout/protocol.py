"""The interface between the training loop and the rollout engines, implemented by `EnginePool`."""

from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Protocol

import torch

from megadistill.types import Prompt, Rollout
from megadistill.weight_sync.broadcast import Sent

Finished = Callable[[int, Rollout], bool]
"""A callback that takes a prompt's index and its rollout, and returns whether to interrupt the
unfinished ones.
"""

FIRST_TEACHER_VERSION = 1_000_000
"""Larger than any weights version of the student, which is its step count."""


def teacher_version(index: int) -> int:
    """Return the weights version under which teacher `index` is synced to sample held-out text."""
    return FIRST_TEACHER_VERSION + index


class RolloutEngine(Protocol):
    """Samples responses with the most recently synced weights."""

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
        """Generate one response per prompt, in order, with the weights of `expected_version`.

        A `Rollout` among the prompts is a partial rollout to continue. `finished` is called, from
        any thread, as soon as each response is complete. If the prompts cover several steps of
        `step_size` prompts each, earlier steps are sampled first.
        """

    def publish(self, version: int, files: Sequence[Path], checksum: str) -> None:
        """Load new weights from files, and return once every engine has confirmed the checksum."""

    def stream(self, version: int, tensors: Iterable[tuple[str, torch.Tensor]]) -> Sent:
        """Load new weights from this process's memory, with the same confirmation."""

    def sleep(self) -> None:
        """Release the GPU memory of colocated engines for the trainer. Does nothing on a CPU."""

    def wake(self) -> None:
        """Reclaim the GPU memory that `sleep` released."""
