"""The interfaces between the training loop and an algorithm."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Protocol, runtime_checkable

from megadistill.algorithms.losses import Loss
from megadistill.algorithms.peers import Replicas
from megadistill.config.distillation import BranchConfig
from megadistill.types import (
    Prompt,
    Rollout,
    Sample,
    Scored,
    ScoreRequest,
    StepResult,
    TokenSpan,
)

Measure = Callable[[Loss], Mapping[str, float]]
"""Runs a loss over a step's whole batch without updating weights, and returns its metrics."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Selection:
    """The samples that one step trains on, with their diagnostics.

    If the batch is sharded, only `samples` is local to a replica.
    """

    samples: Sequence[Sample]
    """The kept rollouts in the order of `selected`, followed by any other samples."""
    selected: Sequence[int]
    """Indices of the kept rollouts."""
    scores: Mapping[int, float]
    """Score of every rollout, by index."""
    metrics: Mapping[str, float]


@dataclass(frozen=True, slots=True, kw_only=True)
class ScoringPlan:
    """The quantities that an algorithm needs at each response token, in addition to log-probs."""

    student: ScoreRequest | None = field(default_factory=ScoreRequest)
    """None skips the student's scoring pass; its log-probs then come from the training pass."""
    teacher: ScoreRequest = field(default_factory=ScoreRequest)
    at_student_ids: bool = False
    """Whether teachers also score the student's top-K token IDs."""
    reference: str | None = None
    """Name of a third model that also scores the response."""
    compares: bool = False
    """Whether to compute KL(student || teacher) and the overlap of the two full distributions."""


class Algorithm(Protocol):
    """The methods that on-policy and supervised algorithms share."""

    def draws(self, step: int) -> Mapping[str, int]:
        """Return the number of prompts that each active branch draws at `step`, counted from 0."""

    def loss(self, measure: Measure) -> Loss:
        """Return the loss function for this step's samples."""

    def observe(self, result: StepResult) -> dict[str, float]:
        """Update the algorithm's state after a step, and return metrics to log.

        This is also called for a skipped step (`result.taken` is false), which should only be
        counted.
        """

    def state(self) -> dict[str, Any]:
        """Return the JSON-serializable state to save in a checkpoint."""


class OnPolicy(Algorithm, Protocol):
    """An algorithm that trains on the student's own responses, scored by a teacher."""

    @property
    def branches(self) -> Mapping[str, BranchConfig]:
        """The pool and teacher of each branch."""

    @property
    def scoring(self) -> ScoringPlan:
        """The quantities to compute for each response."""

    def teacher_spans(self, rollouts: Sequence[Rollout]) -> list[TokenSpan]:
        """Return the teacher's input for each rollout. The scored tokens must be the response.

        A prompt's `token_ids` are already in the teacher's own chat template if it reads that.
        """

    def select(self, scored: Sequence[Scored]) -> Selection:
        """Choose the rollouts to train on and compute their token weights.

        If the student had no scoring pass, this is called again after the step with the log-probs
        of the training forward pass, to compute the metrics.
        """


class ShardedOnPolicy(OnPolicy, Protocol):
    """An on-policy algorithm whose replicas each hold only their own rollouts."""

    def select_shard(
        self, scored: Sequence[Scored], indices: Sequence[int], peers: Replicas
    ) -> Selection:
        """Do what `select` does for a batch of which this replica holds the positions `indices`."""


@runtime_checkable
class Supervised(Algorithm, Protocol):
    """An algorithm that trains on the reference answers of the prompts."""

    def samples(self, answers: Sequence[tuple[Prompt, Sequence[int]]]) -> Selection:
        """Turn (prompt, answer token ids) pairs into weighted samples."""
