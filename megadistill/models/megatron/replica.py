"""Scoring and training on one data-parallel replica's own share of a batch."""

import functools
from collections.abc import Callable, Hashable, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, replace
from typing import Concatenate, Protocol

from torch import Tensor

from megadistill.algorithms.losses import Loss
from megadistill.algorithms.losses.divergence_rows import LOGPROBS
from megadistill.data.batching import balance
from megadistill.data.batching.packing import PackingRules, assign, assign_together, num_inputs
from megadistill.models.architectures.model_spec import ModelSpec
from megadistill.models.megatron import transport
from megadistill.models.megatron.batches import MicroBatches, replica_batches
from megadistill.models.megatron.hidden import num_columns, own_columns
from megadistill.models.megatron.layers.fp8 import without_fp8
from megadistill.models.megatron.layers.model import output_weight
from megadistill.models.megatron.moving_average import MovingAverage
from megadistill.models.megatron.offload import TeacherOffloader
from megadistill.models.megatron.sample_shapes import check_shapes
from megadistill.models.megatron.schedule import MicroBatchLoss
from megadistill.models.megatron.scoring import (
    Scorable,
    mean_divergences,
    read_spans,
    token_divergences,
)
from megadistill.models.megatron.sketch import gradient_sketch
from megadistill.models.megatron.tables import Tables
from megadistill.models.megatron.training import Accepts, Student, require_finite
from megadistill.types import (
    FloatArray,
    Int32Array,
    MicroBatch,
    Peers,
    Rebalanced,
    Sample,
    ScoreRequest,
    StepResult,
    TokenScores,
    TokenSpan,
)

STUDENT = "student"


class _Placed(Protocol):
    @property
    def place(self) -> str: ...


def notes_rank_on_error[E: _Placed, **P, R](
    method: Callable[Concatenate[E, P], R],
) -> Callable[Concatenate[E, P], R]:
    """Decorate a method so that its exceptions say which rank raised them."""

    @functools.wraps(method)
    def wrapper(self: E, /, *args: P.args, **kwargs: P.kwargs) -> R:
        try:
            return method(self, *args, **kwargs)
        except Exception as error:
            if not any(self.place in note for note in getattr(error, "__notes__", ())):
                error.add_note(f"in {method.__qualname__} on trainer {self.place}")
            raise

    return wrapper


@dataclass(frozen=True, slots=True, kw_only=True)
class Models:
    """A trainer's models, as its replica uses them."""

    student: Student
    spec: ModelSpec
    offloader: TeacherOffloader
    scorable: Callable[[str], Scorable]
    """Looks up a model by name, in the precision in which it scores now."""
    rules: Callable[[], PackingRules]
    averages: Sequence[MovingAverage]
    """The teachers that follow the student after each step."""


class MegatronReplica:
    """One data-parallel replica, which scores and trains. `types.Replica` has the calling rules."""

    def __init__(self, models: Models, peers: Peers) -> None:
        self.peers = peers
        self.models = models
        self._student = models.student
        self._world = models.student.world

    @property
    def index(self) -> int:
        """This replica's position among the replicas."""
        return self.peers.index

    @property
    def count(self) -> int:
        """The number of replicas."""
        return self.peers.count

    @property
    def is_leader(self) -> bool:
        """Whether this is the replica's first rank. Rank 0 leads replica 0."""
        return self._world.is_leader

    @property
    def place(self) -> str:
        """This rank and its parallel coordinates, for error messages."""
        return self._world.place

    def assign(
        self,
        lengths: Sequence[int],
        loads: Sequence[int] = (),
        prompts: Sequence[Hashable] = (),
    ) -> list[list[int]]:
        """Balance sequences of these `lengths` over the replicas; return each replica's indices.

        `loads` are the tokens that the replicas already hold. If prefixes are shared, sequences
        with equal `prompts` stay together.
        """
        rules = self.models.rules()
        if prompts and rules.share_prefixes and rules.cp == 1:
            return assign_together(lengths, prompts, self.count, rules.max_copied, loads)
        return assign(lengths, self.count, loads)

    @notes_rank_on_error
    def share[Value](self, value: Value) -> Value:
        """Return the leader's `value` on the ranks of its replica."""
        return transport.share(value, self._world)

    @notes_rank_on_error
    def gather[Value](self, value: Value) -> list[Value]:
        """Return the small `value` of each replica's leader, in replica order, on every rank."""
        return self.peers.gather(value)

    @notes_rank_on_error
    def rebalance(self, samples: Sequence[Sample]) -> Rebalanced:
        """Move as few samples as a balanced step needs."""
        return balance.rebalance(samples, self.peers)

    @notes_rank_on_error
    def score(self, model: str, spans: Sequence[TokenSpan]) -> list[FloatArray]:
        """Compute the fp32 log-probs of each span's scored tokens under `student` or a teacher."""
        return [scores.logprobs_R for scores in self.read(model, spans, ScoreRequest())]

    @notes_rank_on_error
    def read(
        self,
        model: str,
        spans: Sequence[TokenSpan],
        request: ScoreRequest,
        ids: Sequence[Int32Array] | None = None,
        *,
        whole_hidden: bool = False,
    ) -> list[TokenScores]:
        """Compute what `request` asks for at each span's scored tokens, plus log-probs at `ids`.

        The result is equal on the replica's ranks, except that each gets only its own columns of
        the hidden states unless `whole_hidden`.
        """
        scorable = self.models.scorable(model)
        rules = self.models.rules()
        with self.models.offloader.on_device(scorable.model):
            return read_spans(scorable, spans, rules, request, ids, whole_hidden=whole_hidden)

    @notes_rank_on_error
    def divergences(
        self, student: str, teacher: str, spans: Sequence[TokenSpan]
    ) -> tuple[FloatArray, FloatArray]:
        """Compute each span's mean KL(teacher || student) and KL(student || teacher)."""
        return mean_divergences(self.token_divergences(student, teacher, spans))

    @notes_rank_on_error
    def token_divergences(
        self, student: str, teacher: str, spans: Sequence[TokenSpan]
    ) -> list[FloatArray]:
        """Compute both KLs and sum_v min(student, teacher) per token: fp32 `[R, 3]` per span."""
        first = self.models.scorable(student)
        second = self.models.scorable(teacher)
        return token_divergences(first, second, spans, self.models.rules(), self.models.offloader)

    @notes_rank_on_error
    def step(
        self,
        samples: Sequence[Sample],
        loss: Loss,
        *,
        learning_rate: float,
        accepts: Accepts = require_finite,
    ) -> StepResult:
        """Take one optimizer step on the sum of `loss` over all rows of all replicas' samples.

        The micro-batches' `sample_ids` index `samples`, and so does the result's `logprobs`. The
        other numbers are equal on every rank.
        """
        num_tokens = self._checked_tokens(samples)
        batches = self._batches(samples)
        loss_of_rows = self._with_heads(loss, samples, training=True)
        tables = Tables([sample.span for sample in samples], self._world)
        reported: list[tuple[Tensor, Tensor]] = []

        def recording(hidden_WD: Tensor, batch: MicroBatch) -> tuple[Tensor, Mapping[str, Tensor]]:
            total, metrics = loss_of_rows(hidden_WD, batch)
            if LOGPROBS in metrics:  # They stay on the device for now, to avoid a GPU sync.
                reported.append((tables.rows(batch), metrics[LOGPROBS].detach()))
            return total, metrics

        with self.models.offloader.on_device(self._student.model):
            total, grad_norm, metrics, taken = self._student.step(
                batches, recording, learning_rate, accepts
            )
        for average in self.models.averages if taken else ():
            average.update(self.models.offloader)
        return StepResult(
            loss=total,
            grad_norm=grad_norm,
            learning_rate=learning_rate,
            num_tokens=num_tokens,
            metrics=metrics,
            logprobs=tables.vectors(reported) if LOGPROBS in metrics else (),
            experts=self._student.expert_load(),
            taken=taken,
        )

    @notes_rank_on_error
    def measure(
        self, samples: Sequence[Sample], loss: Loss, *, fp8: bool = True
    ) -> dict[str, float]:
        """Compute the named sums that `step` would report for `loss`, without training.

        Without `fp8`, an FP8 student runs in the dtype of its weights.
        """
        self._checked_tokens(samples)
        loss_of_rows = self._with_heads(loss, samples, training=False)
        model = self._student.model
        with self.models.offloader.on_device(model), nullcontext() if fp8 else without_fp8(model):
            return self._student.measure(self._batches(samples), loss_of_rows)

    @notes_rank_on_error
    def sketch(self, samples: Sequence[Sample], loss: Loss, *, exact: bool = False) -> FloatArray:
        """Return a CountSketch of the gradient over all replicas, or the gradient if `exact`."""
        self.compute_gradient(samples, loss)
        return gradient_sketch(self._student, self.models.spec, exact=exact)

    def compute_gradient(self, samples: Sequence[Sample], loss: Loss) -> None:
        """Compute the gradient over all replicas' samples into the student's gradient buffers."""
        self._checked_tokens(samples)
        loss_of_rows = self._with_heads(loss, samples, training=True)
        with self.models.offloader.on_device(self._student.model):
            self._student.gradient(self._batches(samples), loss_of_rows)

    def check_samples(self, samples: Sequence[Sample]) -> None:
        """Raise `ValueError` if a sample's per-token arrays have the wrong shape."""

        def widths(teacher: str) -> list[int]:
            size = self._hidden_size(teacher)
            return [size, num_columns(size, self._world) if self._world.is_last_stage else 0]

        check_shapes(samples, widths)

    def _checked_tokens(self, samples: Sequence[Sample]) -> int:
        """Check the samples, and return the number of input tokens of all replicas."""
        self.check_samples(samples)
        num_tokens = sum(self.peers.gather(sum(num_inputs(sample.span) for sample in samples)))
        # A span of one token has no inputs, so no tokens need not mean no samples.
        if not num_tokens and not any(self.peers.gather(len(samples))):
            raise ValueError("samples: found none, expected at least one")
        return num_tokens

    def _hidden_size(self, model: str) -> int:
        return int(self.models.scorable(model).model.config.hidden_size)

    def _batches(self, samples: Sequence[Sample]) -> MicroBatches:
        """Return micro-batches that take only this rank's columns of hidden states off the host."""
        sizes = {name: self._hidden_size(name) for name in _teachers(samples)}

        def narrowed(sample: Sample) -> Sample:
            hidden_RD = sample.hidden_RD
            if hidden_RD is None or hidden_RD.shape[1] != sizes.get(str(sample.teacher)):
                return sample
            return replace(sample, hidden_RD=own_columns(hidden_RD, self._world))

        batches = replica_batches([*map(narrowed, samples)], self.models.rules(), self._world)
        return replace(batches, hidden_sizes=sizes)

    def _with_heads(
        self, loss: Loss, samples: Sequence[Sample], *, training: bool
    ) -> MicroBatchLoss:
        """Bind `loss` to the student's LM head and the LM head weights of the samples' teachers.

        Only those weights are brought to the device; the rest of a teacher may stay offloaded. If
        memory is so short that the student is offloaded too, the loss fetches them one at a time.
        """
        models = self.models
        heads = {
            name: output_weight(models.scorable(name).model)
            for name in (_teachers(samples) if self._world.is_last_stage else ())
        }
        student = models.scorable(STUDENT)
        weights: Mapping[str, Tensor] = heads
        if not models.offloader.manages(student.model):
            weights = {name: models.offloader.weight(head) for name, head in heads.items()}

        def with_heads(hidden_WD: Tensor, batch: MicroBatch) -> tuple[Tensor, Mapping[str, Tensor]]:
            teachers = {
                name: replace(
                    rows,
                    rows_S=rows.rows_S.to(self._world.device),
                    weight_VD=weights[name],
                    soft_cap=models.scorable(name).soft_cap,
                )
                for name, rows in batch.teachers.items()
            }
            head = student.head(training=training)
            return loss(head, hidden_WD, replace(batch, teachers=teachers))

        return with_heads


def _teachers(samples: Sequence[Sample]) -> list[str]:
    """Return the names of the teachers whose hidden states the samples hold."""
    return sorted({s.teacher for s in samples if s.teacher is not None and s.hidden_RD is not None})
