"""The fallback for code that cannot work on a sharded batch: all ranks act as one replica."""

import logging
from collections.abc import Callable, Hashable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from megadistill.algorithms import OnPolicy, Supervised
from megadistill.algorithms.sharding import whole_batch_reason
from megadistill.types import (
    FloatArray,
    Int32Array,
    Replica,
    Sample,
    ScoreRequest,
    StepResult,
    TokenScores,
    TokenSpan,
    TrainingEngine,
    Value,
)

if TYPE_CHECKING:
    from megadistill.models.megatron.engine import Engine

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Unmoved:
    """The `Rebalanced` samples of the only replica."""

    samples: Sequence[Sample]

    def send_back(self, values: Sequence[Value]) -> list[Value]:
        return list(values)


class WholeBatch:
    """A `Replica` of all ranks, each of which holds the whole batch.

    It calls only the engine's whole-batch methods, which still divide the computation.
    """

    index = 0
    count = 1

    def __init__(self, engine: TrainingEngine) -> None:
        self._engine: Any = engine  # `TrainingEngine` lacks the methods that take a loss.
        self.is_leader = engine.is_writer

    def assign(
        self, lengths: Sequence[int], loads: Sequence[int] = (), prompts: Sequence[Hashable] = ()
    ) -> list[list[int]]:
        return [list(range(len(lengths)))]

    def share(self, value: Value) -> Value:
        shared: Value = self._engine.broadcast(value)
        return shared

    def gather(self, value: Value) -> list[Value]:
        return [self.share(value)]

    def rebalance(self, samples: Sequence[Sample]) -> Unmoved:
        return Unmoved(samples)

    def score(self, model: str, spans: Sequence[TokenSpan]) -> list[FloatArray]:
        return list(self._engine.score(model, spans))

    def read(
        self,
        model: str,
        spans: Sequence[TokenSpan],
        request: ScoreRequest,
        ids: Sequence[Int32Array] | None = None,
    ) -> list[TokenScores]:
        return list(self._engine.read(model, spans, request, ids))

    def divergences(
        self, student: str, teacher: str, spans: Sequence[TokenSpan]
    ) -> tuple[FloatArray, FloatArray]:
        forward, reverse = self._engine.divergences(student, teacher, spans)
        return forward, reverse

    def token_divergences(
        self, student: str, teacher: str, spans: Sequence[TokenSpan]
    ) -> list[FloatArray]:
        return list(self._engine.token_divergences(student, teacher, spans))

    def measure(self, samples: Sequence[Sample], loss: Callable[..., Any]) -> dict[str, float]:
        return dict(self._engine.measure(samples, loss))

    def sketch(
        self, samples: Sequence[Sample], loss: Callable[..., Any], *, exact: bool = False
    ) -> FloatArray:
        sketch: FloatArray = self._engine.sketch(samples, loss, exact=exact)
        return sketch

    def step(
        self, samples: Sequence[Sample], loss: Callable[..., Any], **options: Any
    ) -> StepResult:
        result: StepResult = self._engine.step(samples, loss, **options)
        return result


def replica_for(engine: "Engine", algorithm: OnPolicy | Supervised) -> Replica:
    """Return the replica that `algorithm` can work on, and log why if batches are not sharded."""
    replica = engine.replica
    reason = whole_batch_reason(algorithm)
    if reason is None:
        return replica
    if replica.count > 1 and engine.is_writer:
        log.warning(
            "Every trainer rank holds the whole batch, because %s. Host memory therefore grows "
            "with batch.size; see docs/extending.md.",
            reason,
        )
    return WholeBatch(engine)
