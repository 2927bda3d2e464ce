"""Scoring and training for code that cannot work on a sharded batch."""

from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any

import numpy as np
from torch import Tensor

from megadistill.algorithms.losses import Loss
from megadistill.algorithms.losses.divergence_rows import LOGPROBS
from megadistill.algorithms.losses.head import VocabularyHead
from megadistill.data.batching.balance import Unmoved
from megadistill.data.batching.packing import check_span, shares
from megadistill.models.megatron import export
from megadistill.models.megatron.replica import MegatronReplica, notes_rank_on_error
from megadistill.models.megatron.scoring import check_request
from megadistill.models.megatron.training import Accepts, require_finite
from megadistill.types import (
    FloatArray,
    Int32Array,
    MicroBatch,
    Sample,
    ScoreRequest,
    StepResult,
    TokenScores,
    TokenSpan,
)


class WholeBatch:
    """A `Replica` of all ranks, each of which passes the whole batch and gets the whole result.

    The computation is still divided: each data-parallel `replica` works on its own share.
    """

    index = 0
    count = 1

    def __init__(
        self, replica: MegatronReplica, broadcast: Callable[[Any], Any], *, is_leader: bool
    ) -> None:
        self.replica = replica
        self.is_leader = is_leader
        self._broadcast = broadcast

    @property
    def place(self) -> str:
        """This rank and its parallel coordinates, for error messages."""
        return self.replica.place

    def assign(
        self, lengths: Sequence[int], loads: Sequence[int] = (), prompts: Sequence[Hashable] = ()
    ) -> list[list[int]]:
        return [list(range(len(lengths)))]

    def share[Value](self, value: Value) -> Value:
        shared: Value = self._broadcast(value)
        return shared

    def gather[Value](self, value: Value) -> list[Value]:
        return [self.share(value)]

    def rebalance(self, samples: Sequence[Sample]) -> Unmoved:
        return Unmoved(samples)

    @notes_rank_on_error
    def score(self, model: str, spans: Sequence[TokenSpan]) -> list[FloatArray]:
        """Compute the fp32 log-probs of each span's scored tokens under `student` or a teacher.

        The result follows the order of `spans` and is equal on every rank. Raises `ValueError` for
        an unknown model or a span that scores its first token.
        """
        return [scores.logprobs_R for scores in self.read(model, spans, ScoreRequest())]

    @notes_rank_on_error
    def read(
        self,
        model: str,
        spans: Sequence[TokenSpan],
        request: ScoreRequest,
        ids: Sequence[Int32Array] | None = None,
    ) -> list[TokenScores]:
        """Compute what `request` asks for at each span's scored tokens, plus log-probs at `ids`.

        The result follows the order of `spans` and is equal on every rank. It is fp32, except that
        hidden states keep the model's dtype.
        """
        check_request(self.replica.models.scorable(model), spans, request, ids)
        own = self._own_indices(spans)
        own_ids = None if ids is None else _pick(ids, own)
        scores = self.replica.read(model, _pick(spans, own), request, own_ids, whole_hidden=True)
        return self._in_batch_order(own, scores)

    @notes_rank_on_error
    def divergences(
        self, student: str, teacher: str, spans: Sequence[TokenSpan]
    ) -> tuple[FloatArray, FloatArray]:
        """Compute each span's mean KL(teacher || student) and KL(student || teacher).

        Both cover the full vocabulary, are fp32, and are equal on every rank. A span without scored
        tokens gets NaN.
        """
        own = self._own_indices(spans)
        means = np.column_stack(self.replica.divergences(student, teacher, _pick(spans, own)))
        rows = self._in_batch_order(own, means.tolist())
        forward_kl, reverse_kl = np.array(rows, dtype=np.float32).reshape(-1, 2).T.copy()
        return forward_kl, reverse_kl

    @notes_rank_on_error
    def token_divergences(
        self, student: str, teacher: str, spans: Sequence[TokenSpan]
    ) -> list[FloatArray]:
        """Compute both KLs and sum_v min(student, teacher) per token: fp32 `[R, 3]` per span."""
        own = self._own_indices(spans)
        tables = self.replica.token_divergences(student, teacher, _pick(spans, own))
        return self._in_batch_order(own, tables)

    @notes_rank_on_error
    def step(
        self,
        samples: Sequence[Sample],
        loss: Loss,
        *,
        learning_rate: float,
        accepts: Accepts = require_finite,
    ) -> StepResult:
        """Take one optimizer step on the sum of `loss` over all rows of all samples.

        The micro-batches' `sample_ids` index `samples`. The returned numbers are sums over all
        ranks and are equal on every rank. The weights change only if `accepts` approves the loss
        and the gradient norm; the default raises `FloatingPointError` if either is not finite.
        Raises `ValueError` if there are no samples or their token weights have the wrong length.
        """
        own = self._own_sample_indices(samples)
        result = self.replica.step(
            _pick(samples, own), _reindexed(loss, own), learning_rate=learning_rate, accepts=accepts
        )
        if LOGPROBS not in result.metrics:
            return result
        return replace(result, logprobs=self._in_batch_order(own, result.logprobs))

    @notes_rank_on_error
    def sketch(self, samples: Sequence[Sample], loss: Loss, *, exact: bool = False) -> FloatArray:
        """Return a CountSketch of the gradient of `loss`, or the full gradient if `exact`.

        The result is fp32, equal on every rank, and independent of the layout up to rounding.
        Sketches approximately preserve the gradients' norms and dot products. The weights do not
        change. Raises `FloatingPointError` if the gradient is not finite.
        """
        own = self._own_sample_indices(samples)
        return self.replica.sketch(_pick(samples, own), _reindexed(loss, own), exact=exact)

    def compute_gradient(self, samples: Sequence[Sample], loss: Loss) -> None:
        """Compute the gradient of `loss` into the student's gradient buffers."""
        own = self._own_sample_indices(samples)
        self.replica.compute_gradient(_pick(samples, own), _reindexed(loss, own))

    def gradients(self, samples: Sequence[Sample], loss: Loss) -> Iterator[tuple[str, Tensor]]:
        """Yield the fp32 gradient of `loss` by Hugging Face name. Every rank must exhaust it."""
        self.compute_gradient(samples, loss)
        student = self.replica.models.student
        return export.hf_tensors(student.whole_gradients(), self.replica.models.spec, student.world)

    @notes_rank_on_error
    def measure(self, samples: Sequence[Sample], loss: Loss) -> dict[str, float]:
        """Compute the named sums that `step` would report for `loss`, without training."""
        own = self._own_sample_indices(samples)
        return self.replica.measure(_pick(samples, own), _reindexed(loss, own))

    def _own_indices(self, spans: Sequence[TokenSpan]) -> list[int]:
        """Return this replica's share of a whole batch, which every rank checks first."""
        for span in spans:
            check_span(span)
        return shares(spans, self.replica.count, self.replica.models.rules())[self.replica.index]

    def _own_sample_indices(self, samples: Sequence[Sample]) -> list[int]:
        """Return this replica's share of `samples`, which every rank checks first."""
        self.replica.check_samples(samples)
        return self._own_indices([sample.span for sample in samples])

    def _in_batch_order[R](self, own: Sequence[int], values: Sequence[R]) -> list[R]:
        """Join the replicas' `values` for their `own` indices into one list on every rank."""
        part = dict(zip(own, values, strict=True))
        parts = self.replica.peers.exchange(dict.fromkeys(range(self.replica.count), part))
        by_index = {index: value for other in parts.values() for index, value in other.items()}
        return [by_index[index] for index in range(len(by_index))]


def _pick[R](items: Sequence[R], indices: Sequence[int]) -> list[R]:
    return [items[index] for index in indices]


def _reindexed(loss: Loss, own: Sequence[int]) -> Loss:
    """Make the `sample_ids` that `loss` sees index the whole batch, not the replica's share."""

    def on_whole_batch(
        head: VocabularyHead, hidden_WD: Tensor, batch: MicroBatch
    ) -> tuple[Tensor, Mapping[str, Tensor]]:
        return loss(head, hidden_WD, replace(batch, sample_ids=(*_pick(own, batch.sample_ids),)))

    return on_whole_batch
