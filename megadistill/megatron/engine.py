"""The training engine: the student and its teachers, sharded over all trainer ranks.

Every trainer process builds one `Engine` and calls the same methods with the same arguments.
"""

import functools
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from datetime import timedelta
from pathlib import Path
from typing import Any, Concatenate, ParamSpec, TypeVar

import torch.distributed as dist
from torch import Tensor

from megadistill.config.schema import RunConfig
from megadistill.data.packing import PackingRules, num_inputs
from megadistill.losses import Loss
from megadistill.losses.divergence_rows import LOGPROBS
from megadistill.megatron import checkpoint, export
from megadistill.megatron.checkpoint.saving import Complete, Saving
from megadistill.megatron.kept import KeptGraphs
from megadistill.megatron.layers.model import output_weight
from megadistill.megatron.loading import (
    checked_specs,
    load_student,
    load_teachers,
    packing_rules,
    precision_of,
    weights_gib,
)
from megadistill.megatron.offload import TeacherOffloader
from megadistill.megatron.schedule import MicroBatchLoss
from megadistill.megatron.scoring import (
    Scorable,
    by_sample,
    local_micro_batches,
    mean_divergences,
    read_spans,
    token_divergences,
)
from megadistill.megatron.sketch import gradient_sketch
from megadistill.megatron.training import Accepts, Student, require_finite
from megadistill.megatron.world import connect, disconnect, most_memory_gib, pick_device
from megadistill.types import (
    FloatArray,
    Int32Array,
    MicroBatch,
    Sample,
    ScoreRequest,
    StepResult,
    Switch,
    TeacherRows,
    TokenScores,
    TokenSpan,
)

STUDENT = "student"

P = ParamSpec("P")
R = TypeVar("R")
E = TypeVar("E", bound="Engine")

SLACK = timedelta(minutes=30)
"""How long ranks wait for each other, on top of the time that rank 0 may spend on rollouts."""


def _notes_rank_on_error(method: Callable[Concatenate[E, P], R]) -> Callable[Concatenate[E, P], R]:
    """Decorate a method so that its exceptions say which rank raised them."""

    @functools.wraps(method)
    def wrapper(self: E, /, *args: P.args, **kwargs: P.kwargs) -> R:
        try:
            return method(self, *args, **kwargs)
        except Exception as error:
            error.add_note(f"in Engine.{method.__name__} on trainer {self.place}")
            raise

    return wrapper


class Engine:
    """The training engine: it scores with all models, and trains, exports and saves the student."""

    def __init__(self, config: RunConfig, *, trains: bool = True) -> None:
        """Connect to the other ranks, build all models, and load their Hugging Face weights.

        With `trains=False` there is no optimizer, so the engine cannot step or save. An unsupported
        layout, precision or model raises `ValueError` before any large allocation.
        """
        self.config = config
        device = pick_device(config.device, config.cluster.gpus_per_node)
        if config.head == "triton" and device.type != "cuda":
            raise ValueError("head: 'triton' needs a GPU. Use 'auto' or 'torch' on a CPU.")
        specs = checked_specs(config, device)
        # Rows beyond the smallest vocabulary are padding or unused, so they get no probability.
        vocab_size = min(spec.vocab_size for spec in specs)
        rollout_time = timedelta(seconds=config.rollout.timeout_s if config.rollout else 0)
        self.world = connect(
            config.parallel, device=device, seed=config.seed, timeout=rollout_time + SLACK
        )
        student, self._spec = load_student(config, vocab_size, self.world)
        self._student = Student(student.model, config.optimizer, self.world, trains=trains)
        self._offloader = TeacherOffloader(self.world.device)
        teachers = load_teachers(config, student, self._offloader)
        self._scorables: dict[str, Scorable] = {STUDENT: student, **teachers}
        self._saving: Saving | None = None
        self.scores_fp8 = any(
            precision_of(config, model).startswith("fp8")
            for model in (config.student, *config.teachers.values())
        )
        """Whether FP8 models also score in FP8. False if the run has no FP8 model."""
        self._kept: KeptGraphs | None = None

    @property
    def rank(self) -> int:
        """This process's rank among the trainers."""
        return self.world.rank

    @property
    def size(self) -> int:
        """The number of trainer processes."""
        return self.world.size

    @property
    def is_writer(self) -> bool:
        """Whether this is rank 0, which writes files and talks to the rollout engines."""
        return self.rank == 0

    @property
    def place(self) -> str:
        """This rank and its parallel coordinates, for error messages."""
        groups = self.world.groups
        return (
            f"rank {self.rank} of {self.size} (dp {groups.dp.rank()}, pp {groups.pp.rank()}, "
            f"cp {groups.cp.rank()}, tp {groups.tp.rank()}; {self.world.device})"
        )

    @_notes_rank_on_error
    def score(self, model: str, spans: Sequence[TokenSpan]) -> list[FloatArray]:
        """Compute the fp32 log-probs of each span's scored tokens under `student` or a teacher.

        The result follows the order of `spans` and is equal on every rank. Raises `ValueError` for
        an unknown model or a span that scores its first token.
        """
        return [scores.logprobs_R for scores in self.read(model, spans, ScoreRequest())]

    @_notes_rank_on_error
    def read(
        self,
        model: str,
        spans: Sequence[TokenSpan],
        request: ScoreRequest,
        ids: Sequence[Int32Array] | None = None,
    ) -> list[TokenScores]:
        """Compute what `request` asks for at each span's scored tokens, plus log-probs at `ids`.

        The result follows the order of `spans` and is equal on every rank. It is fp32, except that
        hidden states keep the model's dtype. With `request.keeps_graph`, the next `step` reuses the
        student's autograd graphs and must train on a subset of these spans.
        """
        scorable = self._scorable(model)
        rules = self._rules
        forward = None
        if request.keeps_graph:
            self._kept = KeptGraphs(self._student, spans, rules)
            rules = self._kept.rules
            forward = self._kept.forward
        with self._offloader.on_device(scorable.model):
            return read_spans(scorable, spans, rules, request, ids, forward)

    @_notes_rank_on_error
    def prefetch(self, model: str) -> None:
        """Start copying a teacher to the GPU, so that the copy overlaps with training."""
        self._offloader.prefetch(self._scorable(model).model)

    @_notes_rank_on_error
    def make_room(self) -> None:
        """Free the GPU memory of teachers and gradients for colocated engines.

        Teachers return when they next score, and the next step reallocates the gradients.

        Must be called on all ranks.
        """
        self._offloader.leave()
        self._student.drop_gradients()
        self.world.release_memory()

    def switches(self) -> list[Switch]:
        """Return the teacher copies to this rank's device since the last call, in order."""
        return self._offloader.switches()

    @_notes_rank_on_error
    def divergences(
        self, student: str, teacher: str, spans: Sequence[TokenSpan]
    ) -> tuple[FloatArray, FloatArray]:
        """Compute each span's mean KL(teacher || student) and KL(student || teacher).

        Both cover the full vocabulary, are fp32, and are equal on every rank. A span without scored
        tokens gets NaN.
        """
        return mean_divergences(self.token_divergences(student, teacher, spans))

    @_notes_rank_on_error
    def token_divergences(
        self, student: str, teacher: str, spans: Sequence[TokenSpan]
    ) -> list[FloatArray]:
        """Compute both KLs and sum_v min(student, teacher) per token: fp32 `[R, 3]` per span."""
        first, second = self._scorable(student), self._scorable(teacher)
        with self._offloader.on_device(first.model, second.model):
            return token_divergences(first, second, spans, self._rules)

    @_notes_rank_on_error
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
        self._check_samples(samples)
        kept, self._kept = self._kept, None
        batches, outputs = kept.take(samples) if kept else (self._batches(samples), [])
        total, grad_norm, metrics, taken, rows = self._student.step(
            batches, self._with_heads(loss, samples, training=True), learning_rate, accepts, outputs
        )
        return StepResult(
            loss=total,
            grad_norm=grad_norm,
            learning_rate=learning_rate,
            num_tokens=sum(num_inputs(sample.span) for sample in samples),
            metrics=metrics,
            logprobs=by_sample(samples, batches, rows, self.world) if LOGPROBS in metrics else (),
            experts=self._student.expert_load(),
            taken=taken,
        )

    @_notes_rank_on_error
    def sketch(self, samples: Sequence[Sample], loss: Loss, *, exact: bool = False) -> FloatArray:
        """Return a CountSketch of the gradient of `loss`, or the full gradient if `exact`.

        The result is fp32, equal on every rank, and independent of the layout up to rounding.
        Sketches approximately preserve the gradients' norms and dot products. The weights do not
        change. Raises `FloatingPointError` if the gradient is not finite.
        """
        self._compute_gradient(samples, loss)
        return gradient_sketch(self._student, self._spec, exact=exact)

    def gradients(self, samples: Sequence[Sample], loss: Loss) -> Iterator[tuple[str, Tensor]]:
        """Yield the fp32 gradient of `loss` like `hf_tensors`. Every rank must exhaust it."""
        self._compute_gradient(samples, loss)
        return export.hf_tensors(self._student.whole_gradients(), self._spec, self.world)

    @_notes_rank_on_error
    def measure(self, samples: Sequence[Sample], loss: Loss) -> dict[str, float]:
        """Compute the named sums that `step` would report for `loss`, without training."""
        self._check_samples(samples)
        return self._student.measure(
            self._batches(samples), self._with_heads(loss, samples, training=False)
        )

    def hf_tensors(self) -> Iterator[tuple[str, Tensor]]:
        """Yield the student's weights by Hugging Face name, with any adapters merged in.

        Only rank 0 receives tensors, but every rank must exhaust the iterator. Tensors stay on
        their device and are gathered one at a time, so copy one to keep it beyond the next.
        """
        parameters = dict(self._student.model.named_parameters())
        return export.merged_tensors(parameters, self._spec, self.world)

    def adapter_tensors(self) -> Iterator[tuple[str, Tensor]]:
        """Yield only the student's adapters like `hf_tensors`, under their `peft` names."""
        parameters = dict(self._student.model.named_parameters())
        return export.adapter_tensors(parameters, self._spec, self.world)

    @_notes_rank_on_error
    def save(
        self, directory: Path, extra: Mapping[str, Any], complete: Complete = lambda _: None
    ) -> None:
        """Start writing the weights, optimizer, RNG states and JSON `extra` to `directory`.

        Rank 0's arguments are used, and all ranks must be able to reach the directory. This first
        waits for the previous checkpoint.
        """
        self.await_save(wait=True)
        self._saving = Saving(checkpoint.plan(self._student, directory, extra), complete)

    @_notes_rank_on_error
    def await_save(self, *, wait: bool) -> None:
        """Poll or wait for the checkpoint in progress, and raise `OSError` if it failed."""
        saving, self._saving = self._saving, None
        if saving is not None and not saving.is_done(wait=wait):
            self._saving = saving

    @_notes_rank_on_error
    def load(self, directory: Path) -> dict[str, Any]:
        """Restore a checkpoint that was saved in any layout, and return its `extra`."""
        self.await_save(wait=True)
        return checkpoint.load(self._student, directory)

    @_notes_rank_on_error
    def broadcast(self, value: R) -> R:
        """Return rank 0's `value` on every rank. The other ranks' arguments are ignored."""
        values = [value]
        self.world.await_first()
        dist.broadcast_object_list(values, src=0)
        return values[0]

    @_notes_rank_on_error
    def join(self, values: Sequence[R]) -> list[R]:
        """Return the concatenated `values` of all ranks on every rank."""
        gathered: list[Sequence[R]] = [[]] * self.size
        dist.all_gather_object(gathered, values)
        return [value for rank_values in gathered for value in rank_values]

    @_notes_rank_on_error
    def barrier(self) -> None:
        """Wait for all ranks."""
        dist.barrier()

    @_notes_rank_on_error
    def memory_gib(self) -> float:
        """Return the maximum over ranks of peak GPU memory since the last call, or of CPU RSS."""
        return most_memory_gib(self.world)

    def weights_gib(self) -> tuple[float, float]:
        """Return the size of this rank's weights, with and without sharing between models."""
        return weights_gib(self._scorables.values())

    def close(self) -> None:
        """Finish the checkpoint in progress and disconnect from the other ranks.

        Must be called on all ranks.
        """
        self.await_save(wait=True)
        disconnect(self.world)

    @property
    def _rules(self) -> PackingRules:
        return packing_rules(self.config, self.world)

    def _compute_gradient(self, samples: Sequence[Sample], loss: Loss) -> None:
        self._check_samples(samples)
        self._kept = None  # Any kept graphs belong to responses that will not be trained on.
        loss_of_rows = self._with_heads(loss, samples, training=True)
        self._student.gradient(self._batches(samples), loss_of_rows)

    def _batches(self, samples: Sequence[Sample]) -> list[MicroBatch]:
        return local_micro_batches(samples, self._rules, self.world)

    def _with_heads(
        self, loss: Loss, samples: Sequence[Sample], *, training: bool
    ) -> MicroBatchLoss:
        """Bind `loss` to the student's LM head and the LM head weights of the samples' teachers.

        Only those weights are brought to the device; the rest of a teacher may stay offloaded.
        """
        names = {s.teacher for s in samples if s.teacher is not None and s.hidden_RD is not None}
        device = self.world.device
        weights = {}
        if self.world.is_last_stage:
            for name in sorted(names):
                weight_VD = output_weight(self._scorable(name).model)
                weights[name] = self._offloader.weight(weight_VD)

        def to_device(name: str, rows: TeacherRows) -> TeacherRows:
            return TeacherRows(
                rows_S=rows.rows_S.to(device),
                hidden_SD=rows.hidden_SD.to(device),
                weight_VD=weights[name],
            )

        def with_heads(hidden_WD: Tensor, batch: MicroBatch) -> tuple[Tensor, Mapping[str, Tensor]]:
            teachers = {name: to_device(name, rows) for name, rows in batch.teachers.items()}
            head = self._scorables[STUDENT].head(training=training)
            return loss(head, hidden_WD, replace(batch, teachers=teachers))

        return with_heads

    def _check_samples(self, samples: Sequence[Sample]) -> None:
        check_samples(samples, lambda name: int(self._scorable(name).model.config.hidden_size))

    def _scorable(self, name: str) -> Scorable:
        if name not in self._scorables:
            raise ValueError(f"model: found {name!r}, expected one of {sorted(self._scorables)}")
        return replace(self._scorables[name], fp8=self.scores_fp8)


def check_samples(samples: Sequence[Sample], hidden_size: Callable[[str], int]) -> None:
    """Raise `ValueError` if there are no samples or their per-token arrays have the wrong shape.

    `hidden_size` maps a teacher's name to its hidden size.
    """
    if not samples:
        raise ValueError("samples: found none, expected at least one")
    for index, sample in enumerate(samples):
        for name, num_rows in _row_counts(sample).items():
            if num_rows != sample.span.num_scored:
                raise ValueError(
                    f"samples[{index}].{name}: found {num_rows} rows, expected one per scored "
                    f"token, {sample.span.num_scored}"
                )
        if sample.hidden_RD is None:
            continue
        if sample.divergence_weights_R is None:
            raise ValueError(
                f"samples[{index}].divergence_weights_R: missing. A sample with hidden states of "
                f"{sample.teacher!r} needs one divergence weight per scored token."
            )
        size = hidden_size(str(sample.teacher))
        if sample.hidden_RD.shape[1] != size:
            raise ValueError(
                f"samples[{index}].hidden_RD: found a hidden size of "
                f"{sample.hidden_RD.shape[1]}, expected {size} of teacher {sample.teacher!r}"
            )


def _row_counts(sample: Sample) -> dict[str, int]:
    """Return the length of each per-token array that the sample has."""
    arrays = {
        "weights_R": sample.weights_R,
        "divergence_weights_R": sample.divergence_weights_R,
        "top_k": sample.top_k.ids_RK if sample.top_k else None,
        "hidden_RD": sample.hidden_RD,
    }
    return {name: len(rows) for name, rows in arrays.items() if rows is not None}
