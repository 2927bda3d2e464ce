"""Log-probs and divergences of token spans, computed by the ranks of one replica.

Shape legend: R scored tokens of a span, W rows of a micro-batch, D hidden size, K IDs.
"""

import contextlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace

import numpy as np
import torch
import torch.distributed as dist
from megatron.core.models.common.language_module.language_module import LanguageModule
from torch import Tensor

from megadistill.algorithms.losses.head import VocabularyHead, divergences, score
from megadistill.config.schema import HeadBackend
from megadistill.data.batching.packing import PackingRules, plan_micro_batches, unweighted
from megadistill.models.convert.adapters import PART
from megadistill.models.megatron.batches import MicroBatches, padded, replica_batches
from megadistill.models.megatron.compat.megatron_call import calls_megatron
from megadistill.models.megatron.hidden import num_columns, own_columns
from megadistill.models.megatron.layers.adapters import with_other_adapters, without_adapters
from megadistill.models.megatron.layers.fp8 import without_fp8
from megadistill.models.megatron.layers.model import output_weight
from megadistill.models.megatron.offload import TeacherOffloader
from megadistill.models.megatron.schedule import forward
from megadistill.models.megatron.tables import Tables, scored_indices
from megadistill.models.megatron.world import World
from megadistill.types import (
    FloatArray,
    Int32Array,
    MicroBatch,
    ScoreRequest,
    TokenScores,
    TokenSpan,
    TopK,
)

MAX_HELD_ELEMENTS = 2**28
"""The number of a teacher's hidden-state values that a rank keeps at a time for a divergence."""

_DTYPES = torch.float32, torch.float32, torch.int32, torch.float32, torch.float32
"""The dtype in which each group of `_columns` is kept."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Scorable:
    """A model together with the settings of its LM head."""

    model: LanguageModule
    vocab_size: int
    world: World
    backend: HeadBackend = "auto"
    adapted: bool = True
    """Whether the model's adapters, if it has any, are enabled."""
    adapters: Mapping[str, Tensor] | None = None
    """A teacher's own weights for the adapters of the student's model, by parameter name."""
    fp8: bool = True
    """Whether an FP8 model scores in FP8 rather than in the dtype of its weights."""
    soft_cap: float | None = None

    def parameters(self) -> Iterator[Tensor]:
        """Yield the parameters in use, which excludes disabled adapters."""
        named = self.model.named_parameters()
        return (self.weight(name) for name, _ in named if self.adapted or PART not in name)

    def weight(self, name: str) -> Tensor:
        """Return the tensor that holds this model's values of a parameter."""
        if self.adapters is not None and name in self.adapters:
            return self.adapters[name]
        parameter: Tensor = self.model.get_parameter(name)
        return parameter

    def forward[Result](
        self, batches: MicroBatches, visit: Callable[[Tensor, MicroBatch], Result]
    ) -> list[Result]:
        """Apply `visit` to each micro-batch's hidden states `[W, D]` on the last stage."""
        self.model.eval()
        with contextlib.ExitStack() as stack:
            if not self.adapted:
                stack.enter_context(without_adapters(self.model))
            if self.adapters is not None:
                stack.enter_context(with_other_adapters(self.model, self.adapters))
            if not self.adapted or self.adapters is not None:
                # This is a teacher, so it must not replay the student's expert routing.
                batches = replace(batches, replays_routing=False)
            if not self.fp8:
                stack.enter_context(without_fp8(self.model))
            return forward(self.model, batches, self.world, visit)

    def head(self, *, training: bool = False) -> VocabularyHead:
        """Return the last stage's LM head. If `training`, its gradient goes to `main_grad`."""
        tp = self.world.groups.tp
        return VocabularyHead(
            weight_VD=output_weight(self.model),
            vocab_size=self.vocab_size,
            group=tp if tp.size() > 1 else None,
            backend=self.backend,
            accumulate_into_main_grad=training,
            soft_cap=self.soft_cap,
        )


@calls_megatron
def read_spans(
    scorable: Scorable,
    spans: Sequence[TokenSpan],
    rules: PackingRules,
    request: ScoreRequest,
    ids: Sequence[Int32Array] | None = None,
    *,
    whole_hidden: bool = False,
) -> list[TokenScores]:
    """Compute what `request` asks for at each span's scored tokens, plus log-probs at `ids`.

    The ranks of a replica pass the same spans and get the same result, except that each gets only
    its own columns of the hidden states unless `whole_hidden`. Must be called on all ranks.
    """
    check_request(scorable, spans, request, ids)
    world = scorable.world
    config = scorable.model.config
    head = scorable.head() if world.is_last_stage else None
    tables = Tables(spans, world)
    widths = [1, int(request.entropy), request.top_k, request.top_k, ids[0].shape[1] if ids else 0]
    fields = [tables.new(width, dtype) for width, dtype in zip(widths, _DTYPES, strict=True)]
    whole = tables.new(config.hidden_size * (request.hidden and whole_hidden), config.params_dtype)
    split = _SplitHidden(scorable, spans) if request.hidden and not whole_hidden else None

    def visit(hidden_WD: Tensor, batch: MicroBatch) -> None:
        assert head is not None
        if len(hidden_WD):
            columns = torch.split(_columns(head, hidden_WD, batch, request).cpu(), widths, 1)
            rows_W = tables.rows(batch).cpu()
            for table, values in zip([*fields, whole], [*columns, hidden_WD], strict=True):
                tables.write(table, rows_W, values)
        if split is not None:
            split.keep(hidden_WD, batch)

    samples = [
        unweighted(span, None if ids is None else _support(ids[index]))
        for index, span in enumerate(spans)
    ]
    scorable.forward(replica_batches(samples, rules, world), visit)
    by_span = zip(*(tables.by_span(table) for table in fields), strict=True)
    hidden = split.by_span if split else tables.by_span(whole)
    return [
        _token_scores(parts, hidden_RD if request.hidden else None)
        for parts, hidden_RD in zip(by_span, hidden, strict=True)
    ]


class _SplitHidden:
    """This rank's columns of a model's hidden states at the scored tokens of `spans`."""

    def __init__(self, scorable: Scorable, spans: Sequence[TokenSpan]) -> None:
        config = scorable.model.config
        world = scorable.world
        width = num_columns(config.hidden_size, world) if world.is_last_stage else 0
        self.by_span = [torch.empty(s.num_scored, width, dtype=config.params_dtype) for s in spans]
        self._spans = spans
        self._world = world

    def keep(self, hidden_WD: Tensor, batch: MicroBatch) -> None:
        """Copy a micro-batch's states to the host. Must be called on the whole last stage."""
        if not batch.sample_ids:
            return
        if self._world.groups.cp.size() > 1:
            # The micro-batch is one sequence, of which this rank has computed only some rows.
            span = self._spans[batch.sample_ids[0]]
            hidden_RD = hidden_WD.new_zeros(span.num_scored, hidden_WD.shape[1])
            hidden_RD[scored_indices(span, batch.position_ids_T[batch.rows_W])] = hidden_WD
            dist.all_reduce(hidden_RD, group=self._world.groups.cp)
            hidden_WD = hidden_RD
        lengths = [self._spans[index].num_scored for index in batch.sample_ids]
        parts = torch.split(own_columns(hidden_WD, self._world), lengths)
        for index, hidden_RC in zip(batch.sample_ids, parts, strict=True):
            self.by_span[index].copy_(hidden_RC)


def check_request(
    scorable: Scorable,
    spans: Sequence[TokenSpan],
    request: ScoreRequest,
    ids: Sequence[Int32Array] | None,
) -> None:
    """Raise `ValueError` if the request does not fit the model, or `ids` do not fit the spans."""
    if not 0 <= request.top_k <= scorable.vocab_size:
        raise ValueError(
            f"top_k: found {request.top_k}, expected at most the vocabulary size, "
            f"{scorable.vocab_size}"
        )
    if ids is None:
        return
    if len(ids) != len(spans):
        raise ValueError(f"ids: found {len(ids)} arrays, expected {len(spans)} (one per span)")
    for index, (span, ids_RK) in enumerate(zip(spans, ids, strict=True)):
        if ids_RK.shape != (span.num_scored, ids[0].shape[-1]):
            raise ValueError(
                f"ids[{index}]: found shape {ids_RK.shape}, expected "
                f"({span.num_scored}, {ids[0].shape[-1]}): one row per scored token, and as many "
                "columns as ids[0]"
            )


def _support(ids_RK: Int32Array) -> TopK:
    return TopK(ids_RK=ids_RK, logprobs_RK=np.broadcast_to(np.float32(0), ids_RK.shape))


def _columns(
    head: VocabularyHead, hidden_WD: Tensor, batch: MicroBatch, request: ScoreRequest
) -> Tensor:
    """Return fp32 columns: log-prob, entropy, top-K IDs, top-K log-probs, log-probs at `ids`."""
    target_W1 = batch.targets_W[:, None]
    ids_WK = target_W1[:, :0] if batch.top_ids_WK is None else batch.top_ids_WK
    # At temperature 1, one pass over the vocabulary yields everything.
    single_pass = request.temperature == 1.0
    first = score(
        head,
        hidden_WD,
        torch.cat((target_W1, ids_WK), 1) if single_pass else target_W1,
        top_k=request.top_k if single_pass else 0,
        with_entropy=request.entropy,
    )
    second = first
    if not single_pass and (request.top_k or ids_WK.shape[1]):
        second = score(
            head, hidden_WD, ids_WK, temperature=request.temperature, top_k=request.top_k
        )
    columns = [first.logprobs_TK[:, :1]]
    if first.entropy_T is not None:
        columns.append(first.entropy_T[:, None])
    if second.top_ids_TK is not None and second.top_logprobs_TK is not None:
        columns += [second.top_ids_TK, second.top_logprobs_TK]  # IDs below 2^24 are exact in fp32.
    if ids_WK.shape[1]:
        columns.append(second.logprobs_TK[:, -ids_WK.shape[1] :])
    return torch.cat([column.float() for column in columns], 1)


def _token_scores(parts: Sequence[Tensor], hidden_RD: Tensor | None) -> TokenScores:
    """Name one span's groups of `_columns`. The K-wide ones stay views of the replica's tables."""
    logprob_R1, entropy_R1, top_ids_RK, top_logprobs_RK, at_ids_RK = (p.numpy() for p in parts)
    top_k = TopK(ids_RK=top_ids_RK, logprobs_RK=top_logprobs_RK)
    return TokenScores(
        logprobs_R=logprob_R1[:, 0].copy(),
        entropy_R=entropy_R1[:, 0].copy() if entropy_R1.shape[1] else None,
        top_k=top_k if top_ids_RK.shape[1] else None,
        at_ids_RK=at_ids_RK if at_ids_RK.shape[1] else None,
        hidden_RD=hidden_RD,
    )


@calls_megatron
def token_divergences(
    student: Scorable,
    teacher: Scorable,
    spans: Sequence[TokenSpan],
    rules: PackingRules,
    offloader: TeacherOffloader | None = None,
) -> list[FloatArray]:
    """Compute KL(teacher || student), KL(student || teacher) and sum_v min(student, teacher).

    The result is fp32 `[R, 3]` per span, over the full vocabulary. The teacher reads a span's
    `for_teacher` if it has one. The two models take turns on a few micro-batches at a time, so that
    few of the teacher's hidden states wait on the host. Without an `offloader`, both must already
    be on the device. Must be called on all ranks.
    """
    world = student.world
    offloader = offloader or TeacherOffloader(world.device)
    tables = Tables(spans, world)
    table = tables.new(3)

    def visit(student_WD: Tensor, batch: MicroBatch) -> None:
        for rows in batch.teachers.values():
            values_W3 = _compare(student, teacher, student_WD, rows.hidden_SD)
            tables.write(table, tables.rows(batch), values_W3)

    max_rows = MAX_HELD_ELEMENTS // num_columns(teacher.model.config.hidden_size, world)
    plan = plan_micro_batches(spans, range(len(spans)), rules)
    for turn in padded(_turns(plan, spans, max_rows), world):
        with offloader.on_device(teacher.model):
            batches = _with_teacher_states(teacher, spans, turn, rules)
        with offloader.on_device(student.model):
            student.forward(batches, visit)
    return [part.numpy() for part in tables.by_span(table)]


def _turns(
    plan: Sequence[list[int]], spans: Sequence[TokenSpan], max_rows: int
) -> list[list[list[int]]]:
    """Split a plan into runs of micro-batches with at most `max_rows` rows, or one micro-batch."""
    turns: list[list[list[int]]] = []
    rows_left = 0
    for ids in plan:
        num_rows = sum(spans[index].num_scored for index in ids)
        if num_rows > rows_left:
            turns.append([])
            rows_left = max_rows
        turns[-1].append(ids)
        rows_left -= num_rows
    return turns


def _with_teacher_states(
    teacher: Scorable, spans: Sequence[TokenSpan], plan: list[list[int]], rules: PackingRules
) -> MicroBatches:
    """Run the teacher on the spans in `plan`; return the micro-batches with its states."""
    world = teacher.world
    indices = sorted(index for ids in plan for index in ids)
    teacher_spans = [spans[index].for_teacher or spans[index] for index in indices]
    positions = {index: position for position, index in enumerate(indices)}
    # Where it can, the teacher packs as the student does, so that equal models agree exactly.
    teacher_plan = [[positions[index] for index in ids] for ids in plan]
    if any(spans[index].for_teacher for index in indices):
        teacher_plan = plan_micro_batches(teacher_spans, range(len(indices)), rules)
    batches = MicroBatches(
        samples=[unweighted(span) for span in teacher_spans],
        plan=padded(teacher_plan, world),
        rules=rules,
        world=world,
    )
    hidden = _SplitHidden(teacher, teacher_spans)
    teacher.forward(batches, hidden.keep)
    samples = {
        index: replace(
            unweighted(spans[index]),
            divergence_weights_R=np.ones(len(hidden_RC), dtype=np.float32),
            teacher="teacher",
            hidden_RD=hidden_RC,
        )
        for index, hidden_RC in zip(indices, hidden.by_span, strict=True)
    }
    sizes = {"teacher": teacher.model.config.hidden_size}
    return replace(batches, samples=samples, plan=padded(plan, world), hidden_sizes=sizes)


def _compare(
    student: Scorable, teacher: Scorable, student_WD: Tensor, teacher_WD: Tensor
) -> Tensor:
    """Return the fp32 `[W, 3]` columns of `token_divergences` for one micro-batch."""
    head = teacher.head()
    head = replace(head, weight_VD=head.weight_VD.to(student_WD.device))  # It may be offloaded.
    result = divergences(student.head(), student_WD, head, teacher_WD)
    return torch.stack((result.forward_kl_T, result.reverse_kl_T, result.overlap_T), 1).float()


def mean_divergences(tables: Sequence[FloatArray]) -> tuple[FloatArray, FloatArray]:
    """Average both KL divergences over each span's tokens. A span without tokens gets NaN."""
    forward_kl, reverse_kl = ([_mean(rows[:, i].copy()) for rows in tables] for i in (0, 1))
    return np.array(forward_kl, dtype=np.float32), np.array(reverse_kl, dtype=np.float32)


def _mean(values_R: FloatArray) -> float:
    return float(values_R.mean(dtype=np.float64)) if len(values_R) else float("nan")
