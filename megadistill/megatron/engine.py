"""The engine: student and teachers on all trainer ranks, behind a handful of collective calls.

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
from megadistill.head import VocabularyHead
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
from megadistill.megatron.schedule import Loss as RowLoss
from megadistill.megatron.scoring import (
    Scorable,
    by_sample,
    mean_divergences,
    own_batches,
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

Loss = Callable[[VocabularyHead, Tensor, MicroBatch], tuple[Tensor, Mapping[str, Tensor]]]
"""`(head, hidden_WD, micro-batch) -> (sum over rows, named sums over rows)`."""

P = ParamSpec("P")
R = TypeVar("R")
E = TypeVar("E", bound="Engine")

SLACK = timedelta(minutes=30)
"""How long ranks wait for each other, beyond the time that rank 0 may spend on rollouts."""


def _names_rank(method: Callable[Concatenate[E, P], R]) -> Callable[Concatenate[E, P], R]:
    """Add this process's place to whatever goes wrong in a method."""

    @functools.wraps(method)
    def wrapper(self: E, /, *args: P.args, **kwargs: P.kwargs) -> R:
        try:
            return method(self, *args, **kwargs)
        except Exception as error:
            error.add_note(f"in Engine.{method.__name__} on trainer {self.place}")
            raise

    return wrapper


class Engine:
    """Scores with student and teachers, trains the student, exports and saves it."""

    def __init__(self, config: RunConfig, *, trains: bool = True) -> None:
        """Join the other processes, build all models and load their Hugging Face weights.

        One that never `trains` has no optimizer: it can neither step nor save.
        Raises `ValueError` for a layout, precision or model that cannot be had, before large memory
        is allocated.
        """
        self.config = config
        device = pick_device(config.device, config.cluster.gpus_per_node)
        if config.head == "triton" and device.type != "cuda":
            raise ValueError("head: found 'triton', which needs a GPU; expected 'auto' or 'torch'")
        specs = checked_specs(config, device)
        # Rows past the smallest vocabulary are padding or unused: no model puts probability there.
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
        """Whether models whose precision is FP8 also score in it; false where there is none."""
        self._kept: KeptGraphs | None = None

    @property
    def rank(self) -> int:
        """This process's number among the trainers."""
        return self.world.rank

    @property
    def size(self) -> int:
        """Number of trainer processes."""
        return self.world.size

    @property
    def is_writer(self) -> bool:
        """Whether this process is the one that writes files and talks to others."""
        return self.rank == 0

    @property
    def place(self) -> str:
        """Rank and position in the layout, for messages."""
        groups = self.world.groups
        return (
            f"rank {self.rank} of {self.size} (dp {groups.dp.rank()}, pp {groups.pp.rank()}, "
            f"cp {groups.cp.rank()}, tp {groups.tp.rank()}; {self.world.device})"
        )

    @_names_rank
    def score(self, model: str, spans: Sequence[TokenSpan]) -> list[FloatArray]:
        """fp32 log-probabilities of each span's scored tail under `student` or a teacher.

        In the order of `spans`, equal on every rank. Raises `ValueError` for an unknown model, or a
        span that scores its first token.
        """
        return [found.logprobs_R for found in self.read(model, spans, ScoreRequest())]

    @_names_rank
    def read(
        self,
        model: str,
        spans: Sequence[TokenSpan],
        request: ScoreRequest,
        ids: Sequence[Int32Array] | None = None,
    ) -> list[TokenScores]:
        """What `request` asks for at each span's scored tail, and the log-probabilities of its `ids`.

        In the order of `spans`, equal on every rank; fp32, hidden states in the model's own type. The
        student's graphs that `request` has kept are for the next step, on some of the spans.
        """
        scorable, rules, forward = self._scorable(model), self._rules, None
        if request.keeps_graph:
            self._kept = KeptGraphs(self._student, spans, rules)
            rules, forward = self._kept.rules, self._kept.forward
        with self._offloader.on_device(scorable.model):
            return read_spans(scorable, spans, rules, request, ids, forward)

    @_names_rank
    def prefetch(self, model: str) -> None:
        """Begin to fetch a teacher that is scored next, while the student trains."""
        self._offloader.prefetch(self._scorable(model).model)

    @_names_rank
    def make_room(self) -> None:
        """Give engines that share the GPUs what nobody needs while they are awake. Collective.

        Teachers come back when they score, gradients are made anew by the next step.
        """
        self._offloader.leave()
        self._student.drop_gradients()
        self.world.release_memory()

    def switches(self) -> list[Switch]:
        """The teachers that came to this rank's device since the last call, in order."""
        return self._offloader.switches()

    @_names_rank
    def divergences(
        self, student: str, teacher: str, spans: Sequence[TokenSpan]
    ) -> tuple[FloatArray, FloatArray]:
        """Per span the mean full-vocabulary KL(teacher || student) and KL(student || teacher).

        fp32, one number per span, equal on every rank; NaN for a span without scored tokens.
        """
        return mean_divergences(self.token_divergences(student, teacher, spans))

    @_names_rank
    def token_divergences(
        self, student: str, teacher: str, spans: Sequence[TokenSpan]
    ) -> list[FloatArray]:
        """The same of each scored token, and sum_v min(student, teacher): fp32 `[R, 3]` a span."""
        first, second = self._scorable(student), self._scorable(teacher)
        with self._offloader.on_device(first.model, second.model):
            return token_divergences(first, second, spans, self._rules)

    @_names_rank
    def step(
        self,
        samples: Sequence[Sample],
        loss: Loss,
        *,
        learning_rate: float,
        accepts: Accepts = require_finite,
    ) -> StepResult:
        """One optimizer step on the sum of `loss` over all rows of all samples.

        `sample_ids` of the micro-batches index `samples`. Every number returned is a sum over all
        ranks, equal on every rank. Changes no weight unless loss and gradient norm are accepted. Raises
        `ValueError` for no samples or weights that do not fit, and by itself `FloatingPointError` if loss
        or norm is not finite.
        """
        self._check_samples(samples)
        kept, self._kept = self._kept, None
        batches, outputs = kept.take(samples) if kept else (self._batches(samples), [])
        total, grad_norm, metrics, taken, told = self._student.step(
            batches, self._with_heads(loss, samples, training=True), learning_rate, accepts, outputs
        )
        return StepResult(
            loss=total,
            grad_norm=grad_norm,
            learning_rate=learning_rate,
            num_tokens=sum(num_inputs(sample.span) for sample in samples),
            metrics=metrics,
            logprobs=by_sample(samples, batches, told, self.world) if LOGPROBS in metrics else (),
            experts=self._student.expert_load(),
            taken=taken,
        )

    @_names_rank
    def sketch(self, samples: Sequence[Sample], loss: Loss, *, exact: bool = False) -> FloatArray:
        """A CountSketch of the gradient of `loss` over all samples, or the `exact` gradient, all of it.

        fp32, equal on every rank and, up to rounding, in every layout: norms and dot products of
        gradients are those of their sketches. Changes no weight. Raises `FloatingPointError` if it is
        not finite.
        """
        self._find_gradient(samples, loss)
        return gradient_sketch(self._student, self._spec, exact=exact)

    def gradients(self, samples: Sequence[Sample], loss: Loss) -> Iterator[tuple[str, Tensor]]:
        """The same gradient whole, fp32, as `hf_tensors` gives the weights. Collective to the end."""
        self._find_gradient(samples, loss)
        return export.hf_tensors(self._student.whole_gradients(), self._spec, self.world)

    @_names_rank
    def measure(self, samples: Sequence[Sample], loss: Loss) -> dict[str, float]:
        """The named sums of `loss` over all rows of all samples, as `step` would report them."""
        self._check_samples(samples)
        return self._student.measure(
            self._batches(samples), self._with_heads(loss, samples, training=False)
        )

    def hf_tensors(self) -> Iterator[tuple[str, Tensor]]:
        """The student's weights, adapters added, as (Hugging Face name, tensor on its device).

        On rank 0 only. Collective: every rank must exhaust the iterator. One parameter is held at a time; copy a
        tensor to keep it past the next.
        """
        parameters = dict(self._student.model.named_parameters())
        return export.merged_tensors(parameters, self._spec, self.world)

    def adapter_tensors(self) -> Iterator[tuple[str, Tensor]]:
        """As `hf_tensors` the student's adapters alone, by the `peft` library's names."""
        parameters = dict(self._student.model.named_parameters())
        return export.adapter_tensors(parameters, self._spec, self.world)

    @_names_rank
    def save(
        self, directory: Path, extra: Mapping[str, Any], complete: Complete = lambda _: None
    ) -> None:
        """Begin to write weights, optimizer, random states and `extra` (JSON) to `directory`.

        Rank 0's arguments count; all ranks share the directory. Waits for the last one to be written.
        """
        self.await_save(wait=True)
        self._saving = Saving(checkpoint.plan(self._student, directory, extra), complete)

    @_names_rank
    def await_save(self, *, wait: bool) -> None:
        """See to what `save` has begun; raises `OSError` when it could not be written."""
        saving, self._saving = self._saving, None
        if saving is not None and not saving.is_done(wait=wait):
            self._saving = saving

    @_names_rank
    def load(self, directory: Path) -> dict[str, Any]:
        """Restore what `save` wrote, at any layout, and return `extra`."""
        self.await_save(wait=True)
        return checkpoint.load(self._student, directory)

    @_names_rank
    def broadcast(self, value: R) -> R:
        """Rank 0's `value` on every rank; what the others pass is ignored."""
        values = [value]
        self.world.await_first()
        dist.broadcast_object_list(values, src=0)
        return values[0]

    @_names_rank
    def join(self, values: Sequence[R]) -> list[R]:
        """The `values` of all ranks, on every rank."""
        everywhere: list[Sequence[R]] = [[]] * self.size
        dist.all_gather_object(everywhere, values)
        return [value for own in everywhere for value in own]

    @_names_rank
    def barrier(self) -> None:
        """Wait for all ranks."""
        dist.barrier()

    @_names_rank
    def memory_gib(self) -> float:
        """The most of all ranks: a GPU's peak since the last call, on a CPU the process's now."""
        return most_memory_gib(self.world)

    def weights_gib(self) -> tuple[float, float]:
        """What this rank's weights take, and what they would if no model shared another's."""
        return weights_gib(self._scorables.values())

    def close(self) -> None:
        """Leave the other processes; every rank calls it."""
        self.await_save(wait=True)
        disconnect(self.world)

    @property
    def _rules(self) -> PackingRules:
        return packing_rules(self.config, self.world)

    def _find_gradient(self, samples: Sequence[Sample], loss: Loss) -> None:
        self._check_samples(samples)
        self._kept = None  # of responses that no step will take
        loss_of_rows = self._with_heads(loss, samples, training=True)
        self._student.gradient(self._batches(samples), loss_of_rows)

    def _batches(self, samples: Sequence[Sample]) -> list[MicroBatch]:
        return own_batches(samples, self._rules, self.world)

    def _with_heads(self, loss: Loss, samples: Sequence[Sample], *, training: bool) -> RowLoss:
        """`loss` with the student's head, and with the output weights of the samples' teachers.

        Those alone are on the device, whatever became of the rest of the teacher.
        """
        names = {s.teacher for s in samples if s.teacher is not None and s.hidden_RD is not None}
        device, weights = self.world.device, {}
        if self.world.is_last_stage:
            for name in sorted(names):
                weight_VD = output_weight(self._scorable(name).model)
                weights[name] = self._offloader.weight(weight_VD)

        def placed(name: str, rows: TeacherRows) -> TeacherRows:
            return TeacherRows(
                rows_S=rows.rows_S.to(device),
                hidden_SD=rows.hidden_SD.to(device),
                weight_VD=weights[name],
            )

        def with_heads(hidden_WD: Tensor, batch: MicroBatch) -> tuple[Tensor, Mapping[str, Tensor]]:
            teachers = {name: placed(name, rows) for name, rows in batch.teachers.items()}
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
    """Raise `ValueError` where there are none, or what is said of their tokens does not fit.

    `hidden_size` is that of a teacher by name.
    """
    if not samples:
        raise ValueError("samples: found none, expected at least one")
    for index, sample in enumerate(samples):
        for name, found in _lengths(sample).items():
            if found != sample.span.num_scored:
                raise ValueError(
                    f"samples[{index}].{name}: found {found} rows, expected one per scored "
                    f"token, {sample.span.num_scored}"
                )
        if sample.hidden_RD is None:
            continue
        if sample.divergence_weights_R is None:
            raise ValueError(
                f"samples[{index}].divergence_weights_R: found none beside hidden states of "
                f"{sample.teacher!r}, expected one weight per scored token"
            )
        size = hidden_size(str(sample.teacher))
        if sample.hidden_RD.shape[1] != size:
            raise ValueError(
                f"samples[{index}].hidden_RD: found a hidden size of "
                f"{sample.hidden_RD.shape[1]}, expected {size} of teacher {sample.teacher!r}"
            )


def _lengths(sample: Sample) -> dict[str, int]:
    """Rows of everything that a sample says about its scored tokens."""
    found = {
        "weights_R": sample.weights_R,
        "divergence_weights_R": sample.divergence_weights_R,
        "top_k": sample.top_k.ids_RK if sample.top_k else None,
        "hidden_RD": sample.hidden_RD,
    }
    return {name: len(rows) for name, rows in found.items() if rows is not None}
