"""Log-probs and divergences of token spans, computed by models that are sharded over all ranks.

Shape legend: R scored tokens of a span, W rows of a micro-batch, D hidden size, K IDs.
"""

import contextlib
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
import numpy.typing as npt
import torch
import torch.distributed as dist
from megatron.core.models.gpt import GPTModel
from torch import Tensor

from megadistill.config.schema import HeadBackend
from megadistill.convert.adapters import PART
from megadistill.data.packing import (
    PackingRules,
    empty_micro_batch,
    micro_batches,
    pack,
    shares,
    unweighted,
)
from megadistill.head import VocabularyHead, divergences, score
from megadistill.megatron.compat.megatron_call import calls_megatron
from megadistill.megatron.layers.adapters import without_adapters
from megadistill.megatron.layers.fp8 import without_fp8
from megadistill.megatron.layers.model import output_weight
from megadistill.megatron.schedule import Result, forward
from megadistill.megatron.world import World
from megadistill.types import (
    FloatArray,
    Int32Array,
    MicroBatch,
    Sample,
    ScoreRequest,
    TokenScores,
    TokenSpan,
    TopK,
)

SLAB_ELEMENTS = 2**26
"""The maximum number of elements in one all-reduce of a batch's results."""

MAX_EXCHANGED_ELEMENTS = 2**29
"""The number of a teacher's hidden-state values that a divergence gathers on a host at a time."""

Forward = Callable[[Sequence[MicroBatch], Callable[[Tensor, MicroBatch], Any]], list[Any]]
"""`(micro-batches, visit) -> visit(hidden_WD, micro-batch)` for each micro-batch."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Scorable:
    """A model together with the settings of its LM head."""

    model: GPTModel
    vocab_size: int
    world: World
    backend: HeadBackend = "auto"
    adapted: bool = True
    """Whether the model's adapters, if it has any, are enabled."""
    fp8: bool = True
    """Whether an FP8 model scores in FP8 rather than in the dtype of its weights."""

    def parameters(self) -> Iterator[torch.nn.Parameter]:
        """Yield the parameters in use, which excludes disabled adapters."""
        named = self.model.named_parameters()
        return (p for name, p in named if self.adapted or PART not in name)

    def forward(
        self, batches: Sequence[MicroBatch], visit: Callable[[Tensor, MicroBatch], Result]
    ) -> list[Result]:
        """Apply `visit` to each micro-batch's hidden states `[W, D]` on the last stage."""
        self.model.eval()
        with contextlib.ExitStack() as stack:
            if not self.adapted:
                stack.enter_context(without_adapters(self.model))
                # This is a teacher, so it must not replay the student's expert routing.
                batches = [replace(batch, routing_TLE=None) for batch in batches]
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
        )


def local_micro_batches(
    samples: Sequence[Sample], rules: PackingRules, world: World
) -> list[MicroBatch]:
    """Pack this data-parallel rank's share of `samples` into at least one micro-batch.

    Expert-parallel ranks process their micro-batches together, so they are padded to equal counts.
    """
    indices_by_rank = shares([sample.span for sample in samples], world.groups.dp.size(), rules)
    local = micro_batches(samples, indices_by_rank[world.groups.dp.rank()], rules)
    max_count = torch.tensor(max(1, len(local)), device=world.device)
    if world.groups.ep.size() > 1:
        dist.all_reduce(max_count, dist.ReduceOp.MAX, group=world.groups.ep)
    return local + [empty_micro_batch(rules)] * (int(max_count) - len(local))


@calls_megatron
def read_spans(
    scorable: Scorable,
    spans: Sequence[TokenSpan],
    rules: PackingRules,
    request: ScoreRequest,
    ids: Sequence[Int32Array] | None = None,
    forward: Forward | None = None,
) -> list[TokenScores]:
    """Compute what `request` asks for at each span's scored tokens, plus log-probs at `ids`.

    Every rank passes the same arguments and gets the same result. Values are exchanged in fp32, and
    hidden states in the model's dtype.
    """
    _check_request(scorable, spans, request, ids)
    world = scorable.world
    head = scorable.head() if world.is_last_stage else None

    def visit(hidden_WD: Tensor, batch: MicroBatch) -> tuple[Tensor, Tensor]:
        assert head is not None
        num_kept = len(hidden_WD) if request.hidden and world.is_reporting_rank else 0
        return _columns(head, hidden_WD, batch, request), hidden_WD[:num_kept].cpu()

    samples = [
        unweighted(span, None if ids is None else _support(ids[index]))
        for index, span in enumerate(spans)
    ]
    batches = local_micro_batches(samples, rules, world)
    values = (forward or scorable.forward)(batches, visit)
    widths = 1, int(request.entropy), request.top_k, request.top_k, ids[0].shape[1] if ids else 0
    rows = [columns for columns, _ in values]
    tables = _gather_by_span(spans, batches, rows, (sum(widths), torch.float32), world)
    hidden: list[Tensor] | None = None
    if request.hidden:
        config = scorable.model.config
        width = config.hidden_size, config.params_dtype
        hidden = _gather_by_span(spans, batches, [states for _, states in values], width, world)
    return [
        _split_columns(table, widths, None if hidden is None else hidden[index])
        for index, table in enumerate(tables)
    ]


def _check_request(
    scorable: Scorable,
    spans: Sequence[TokenSpan],
    request: ScoreRequest,
    ids: Sequence[Int32Array] | None,
) -> None:
    """Validate the request on every rank, before any of them blocks in a collective."""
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
    return TopK(ids_RK=ids_RK, logprobs_RK=np.zeros(ids_RK.shape, dtype=np.float32))


def _columns(
    head: VocabularyHead, hidden_WD: Tensor, batch: MicroBatch, request: ScoreRequest
) -> Tensor:
    """Return fp32 columns: log-prob, entropy, top-K IDs, top-K log-probs, log-probs at `ids`."""
    target_W1 = batch.targets_W[:, None]
    ids_WK = target_W1[:, :0] if batch.top_ids_WK is None else batch.top_ids_WK
    num_columns = 1 + request.entropy + 2 * request.top_k + ids_WK.shape[1]
    if not len(hidden_WD):
        return hidden_WD.new_zeros(0, num_columns, dtype=torch.float32)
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


def _split_columns(table: Tensor, widths: Sequence[int], hidden_RD: Tensor | None) -> TokenScores:
    """Split one span's table from `_columns` into its fields."""
    parts = [part.numpy().copy() for part in torch.split(table, list(widths), 1)]
    logprob_R1, entropy_R1, top_ids_RK, top_logprobs_RK, at_ids_RK = parts
    top_k = TopK(ids_RK=top_ids_RK.astype(np.int32), logprobs_RK=top_logprobs_RK)
    return TokenScores(
        logprobs_R=logprob_R1[:, 0],
        entropy_R=entropy_R1[:, 0] if widths[1] else None,
        top_k=top_k if widths[2] else None,
        at_ids_RK=at_ids_RK if widths[4] else None,
        hidden_RD=hidden_RD,
    )


@calls_megatron
def token_divergences(
    student: Scorable, teacher: Scorable, spans: Sequence[TokenSpan], rules: PackingRules
) -> list[FloatArray]:
    """Compute KL(teacher || student), KL(student || teacher) and sum_v min(student, teacher).

    The result is fp32 `[R, 3]` per span, over the full vocabulary. The teacher reads a span's
    `for_teacher` if it has one.
    """
    if any(span.for_teacher for span in spans):
        max_rows = MAX_EXCHANGED_ELEMENTS // teacher.model.config.hidden_size
        by_index: dict[int, FloatArray] = {}
        for indices in pack([span.num_scored for span in spans], max_rows):
            tables = _divergences_across_prompts(
                student, teacher, [spans[index] for index in indices], rules
            )
            by_index |= zip(indices, tables, strict=True)
        return [by_index[index] for index in range(len(spans))]
    world = student.world
    batches = local_micro_batches([unweighted(span) for span in spans], rules, world)
    # Keep the batch's hidden states on the host, since they can take tens of gigabytes.
    hidden = [model.forward(batches, lambda rows, _: rows.cpu()) for model in (student, teacher)]
    values = [_compare(student, teacher, *pair) for pair in zip(*hidden, strict=True)]
    return [
        table.numpy()
        for table in _gather_by_span(spans, batches, values, (3, torch.float32), world)
    ]


def _divergences_across_prompts(
    student: Scorable, teacher: Scorable, spans: Sequence[TokenSpan], rules: PackingRules
) -> list[FloatArray]:
    """Compute `token_divergences` when the two models read different prompts.

    Their sequences differ in length, so a token's two hidden states may be computed in different
    micro-batches or on different ranks. Every rank therefore gathers all of the teacher's.
    """
    world = student.world
    teacher_spans = [span.for_teacher or span for span in spans]
    batches = local_micro_batches([unweighted(span) for span in teacher_spans], rules, world)
    hidden = teacher.forward(batches, lambda rows, _: rows.cpu())
    width = teacher.model.config.hidden_size, teacher.model.config.params_dtype
    gathered = torch.cat(_gather_by_span(teacher_spans, batches, hidden, width, world))
    starts = _first_rows(spans)

    def visit(student_WD: Tensor, batch: MicroBatch) -> Tensor:
        teacher_WD = gathered[_table_rows(spans, starts, batch).cpu()]
        return _compare(student, teacher, student_WD, teacher_WD)

    batches = local_micro_batches([unweighted(span) for span in spans], rules, world)
    values = student.forward(batches, visit)
    tables = _gather_by_span(spans, batches, values, (3, torch.float32), world)
    return [table.numpy() for table in tables]


def _compare(
    student: Scorable, teacher: Scorable, student_WD: Tensor, teacher_WD: Tensor
) -> Tensor:
    """Return the fp32 `[W, 3]` columns of `token_divergences` for one micro-batch."""
    device = student.world.device
    if not len(student_WD):
        return torch.zeros(0, 3, dtype=torch.float32, device=device)
    result = divergences(
        student.head(), student_WD.to(device), teacher.head(), teacher_WD.to(device)
    )
    return torch.stack((result.forward_kl_T, result.reverse_kl_T, result.overlap_T), 1).float()


def mean_divergences(tables: Sequence[FloatArray]) -> tuple[FloatArray, FloatArray]:
    """Average both KL divergences over each span's tokens. A span without tokens gets NaN."""
    forward_kl, reverse_kl = ([_mean(rows[:, i].copy()) for rows in tables] for i in (0, 1))
    return np.array(forward_kl, dtype=np.float32), np.array(reverse_kl, dtype=np.float32)


def _mean(values_R: FloatArray) -> float:
    return float(values_R.mean(dtype=np.float64)) if len(values_R) else float("nan")


def by_sample(
    samples: Sequence[Sample], batches: Sequence[MicroBatch], told: Sequence[Tensor], world: World
) -> list[FloatArray]:
    """Regroup per-row values by sample, as fp32 `[R]` arrays on every rank.

    `told` has one `[W]` tensor for each local micro-batch that has rows.
    """
    spans = [sample.span for sample in samples]
    batches = [batch for batch in batches if len(batch.rows_W)]
    columns = [rows_W[:, None].float() for rows_W in told]
    tables = _gather_by_span(spans, batches, columns, (1, torch.float32), world)
    return [table[:, 0].numpy() for table in tables]


def _gather_by_span(
    spans: Sequence[TokenSpan],
    batches: Sequence[MicroBatch],
    values: Sequence[Tensor],
    columns: tuple[int, torch.dtype],
    world: World,
) -> list[Tensor]:
    """Assemble all ranks' `[W, columns]` rows into an `[R, columns]` host tensor per span.

    Each row is written by exactly one rank, so summing over ranks is exact. Only one slab of the
    table is on the device at a time.
    """
    lengths = [span.num_scored for span in spans]
    starts = _first_rows(spans)
    num_columns, dtype = columns
    num_rows = int(starts[-1])
    table = torch.zeros(num_rows, num_columns, dtype=dtype)
    if world.is_reporting_rank:
        for batch, rows in zip(batches, values, strict=True):
            table[_table_rows(spans, starts, batch).cpu()] = rows.cpu()
    for slab in torch.split(table, max(1, SLAB_ELEMENTS // num_columns)):
        moved = slab.to(world.device)
        dist.all_reduce(moved)
        slab.copy_(moved)
    return list(torch.split(table, lengths)) if spans else []


def _first_rows(spans: Sequence[TokenSpan]) -> npt.NDArray[np.int64]:
    """Return each span's first row in the table of all scored tokens, then the number of rows."""
    return np.cumsum([0, *(span.num_scored for span in spans)], dtype=np.int64)


def _table_rows(
    spans: Sequence[TokenSpan], starts: npt.NDArray[np.int64], batch: MicroBatch
) -> Tensor:
    """Return the index of each micro-batch row in the table of all scored tokens."""
    positions = torch.split(batch.position_ids_T[batch.rows_W], list(batch.rows_per_sample))
    indices = [positions[0][:0]] if positions else [torch.empty(0, dtype=torch.int64)]
    for index, sample_positions in zip(batch.sample_ids, positions, strict=False):
        # The row at position p predicts token p + 1.
        first_scored = len(spans[index].token_ids_N) - spans[index].num_scored
        indices.append(sample_positions + 1 - first_scored + int(starts[index]))
    return torch.cat(indices)
