"""Distributes token sequences over ranks and packs them into micro-batches.

Only the first N - 1 tokens of a sequence are fed to the model, because the prediction after the
last token is never used. A "row" is a position whose hidden state predicts a scored token.

Shape legend: N tokens of a span, R scored tokens of a span, T packed input tokens, W rows, S rows
of one teacher, D hidden size, K top-k IDs, L layers, E routed experts.
"""

import math
from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace

import numpy as np
import numpy.typing as npt
import torch

from megadistill.config.schema import MAX_COPIES
from megadistill.data.batching.prefixes import groups, num_computed, pack_shared, share_prefixes
from megadistill.types import (
    ABSENT_ID,
    ABSENT_LOGPROB,
    MicroBatch,
    Sample,
    TeacherRows,
    TokenSpan,
    TopK,
)

PAD_ID = 0
"""Token that pads the end of a micro-batch. No real token attends to it, and it is not scored."""
MIN_TOKENS = 2
"""Minimum micro-batch length. Transformer Engine rejects the strides of 1 token with 1 KV head."""


@dataclass(frozen=True, slots=True, kw_only=True)
class PackingRules:
    """The constraints that a parallel layout puts on micro-batches."""

    max_tokens: int
    """Maximum input tokens per micro-batch. A longer sequence gets a micro-batch of its own."""
    multiple: int = 1
    """The packed length on each context-parallel rank is padded to a multiple of this."""
    cp: int = 1
    """Context-parallel size. Above 1, a micro-batch holds one sequence, split in zigzag order."""
    cp_rank: int = 0
    share_prefixes: bool = False
    """Whether a prefix that several sequences share is computed, and counted, only once."""
    max_copies: int = MAX_COPIES
    """The multiple of `max_tokens` that the sequences may have with all copies of prefixes."""

    @property
    def max_copied(self) -> int:
        return self.max_copies * self.max_tokens


def assign(lengths: Sequence[int], num_ranks: int, loads: Sequence[int] = ()) -> list[list[int]]:
    """Assign sequences to ranks, balancing tokens. Return each rank's sorted sequence indices.

    Sequences are taken longest first, and each goes to the rank with the fewest tokens. Ties go to
    the lower index, so that every rank computes the same assignment. `loads` are the tokens that
    the ranks already hold.
    """
    loads = list(loads) or [0] * num_ranks
    indices: list[list[int]] = [[] for _ in range(num_ranks)]
    for index in sorted(range(len(lengths)), key=lambda i: (-lengths[i], i)):
        rank = loads.index(min(loads))
        loads[rank] += lengths[index]
        indices[rank].append(index)
    return [sorted(rank_indices) for rank_indices in indices]


def assign_together(
    lengths: Sequence[int],
    prompts: Sequence[Hashable],
    num_ranks: int,
    max_tokens: int,
    loads: Sequence[int] = (),
) -> list[list[int]]:
    """Assign sequences like `assign`, but keep those with equal `prompts` together.

    A group is split if it exceeds `max_tokens` or a rank's even share.
    """
    by_prompt: dict[Hashable, list[int]] = {}
    for index, prompt in enumerate(prompts):
        by_prompt.setdefault(prompt, []).append(index)
    max_group_tokens = min(max_tokens, (sum(lengths) + sum(loads)) // num_ranks)
    units = [
        [members[i] for i in part]
        for members in by_prompt.values()
        for part in pack([lengths[index] for index in members], max_group_tokens)
    ]
    parts = assign([sum(lengths[index] for index in unit) for unit in units], num_ranks, loads)
    return [sorted(index for unit in part for index in units[unit]) for part in parts]


def pack(lengths: Sequence[int], max_tokens: int) -> list[list[int]]:
    """Pack sequences by first-fit decreasing. Return each micro-batch's sorted sequence indices.

    A sequence longer than `max_tokens` gets a micro-batch of its own.
    """
    loads: list[int] = []
    bins: list[list[int]] = []
    for index in sorted(range(len(lengths)), key=lambda i: (-lengths[i], i)):
        length = lengths[index]
        fitting = (i for i, load in enumerate(loads) if load + length <= max_tokens)
        bin_index = next(fitting, len(bins))
        if bin_index == len(bins):
            loads.append(0)
            bins.append([])
        loads[bin_index] += length
        bins[bin_index].append(index)
    return [sorted(members) for members in bins]


def shares(spans: Sequence[TokenSpan], num_ranks: int, rules: PackingRules) -> list[list[int]]:
    """Assign spans to ranks like `assign`, but keep responses to the same prompt together.

    Falls back to `assign` if grouping would increase the work of the busiest rank.
    """
    lengths = [num_inputs(span) for span in spans]
    ungrouped = assign(lengths, num_ranks)
    if not rules.share_prefixes or rules.cp > 1:
        return ungrouped

    def max_load(assignment: list[list[int]]) -> int:
        parts = ([spans[i] for i in indices] for indices in assignment)
        return max(num_computed(part, rules.max_tokens, rules.max_copied) for part in parts)

    units = groups(spans, rules.max_tokens, min(rules.max_copied, sum(lengths) // num_ranks))
    parts = assign([sum(lengths[i] for i in unit) for unit in units], num_ranks)
    grouped = [sorted(i for unit in part for i in units[unit]) for part in parts]
    return min(grouped, ungrouped, key=max_load)


def plan_micro_batches(
    spans: Sequence[TokenSpan], indices: Sequence[int], rules: PackingRules
) -> list[list[int]]:
    """Divide `indices` into micro-batches, skipping the spans without scored tokens.

    Raises `ValueError` if a span scores its first token or has more scored tokens than tokens.
    """
    for index in indices:
        check_span(spans[index])
    scored = [i for i in indices if spans[i].num_scored]
    if rules.cp > 1:
        return [[i] for i in scored]
    if rules.share_prefixes:
        parts = pack_shared([spans[i] for i in scored], rules.max_tokens, rules.max_copied)
    else:
        parts = pack([num_inputs(spans[i]) for i in scored], rules.max_tokens)
    return [[scored[i] for i in members] for members in parts]


def micro_batch(
    samples: Sequence[Sample] | Mapping[int, Sample],
    ids: Sequence[int],
    rules: PackingRules,
    join: Callable[[str, torch.Tensor], torch.Tensor] = lambda _, hidden_SD: hidden_SD,
) -> MicroBatch:
    """Pack `samples[i]` for each i in `ids`, which are one item of `plan_micro_batches`.

    `join(teacher, hidden states)` completes hidden states of which the samples hold only some
    columns. It gets the same rows on all context-parallel ranks.
    """
    has_shared_prefixes = rules.share_prefixes and len(ids) > 1
    padding = replace(rules, multiple=1) if has_shared_prefixes else rules
    batch = _pack_samples([samples[i] for i in ids], ids, padding)
    teachers = {
        name: replace(rows, hidden_SD=join(name, rows.hidden_SD))
        for name, rows in batch.teachers.items()
    }
    batch = replace(batch, teachers=teachers)
    if rules.cp > 1:
        return _context_parallel_slice(batch, rules)
    return share_prefixes(batch, rules.multiple) if has_shared_prefixes else batch


def empty_micro_batch(rules: PackingRules) -> MicroBatch:
    """Return a padding-only micro-batch, which an idle rank runs through the model."""
    span = TokenSpan(token_ids_N=np.full(2, PAD_ID, dtype=np.int32), num_scored=0)
    batch = _pack_samples([unweighted(span)], [0], rules)
    batch = replace(batch, sample_ids=(), rows_per_sample=())
    return _context_parallel_slice(batch, rules) if rules.cp > 1 else batch


def unweighted(span: TokenSpan, top_k: TopK | None = None) -> Sample:
    """Wrap a span in a sample with zero weights, for scoring only."""
    zeros_R = np.zeros(span.num_scored, dtype=np.float32)
    return Sample(span=span, weights_R=zeros_R, top_k=top_k)


def num_inputs(span: TokenSpan) -> int:
    """Return the number of a span's tokens that are fed to the model."""
    return len(span.token_ids_N) - 1


def check_span(span: TokenSpan) -> None:
    """Raise `ValueError` if the scored tokens include the first one, which has no prediction."""
    if not 0 <= span.num_response_tokens <= num_inputs(span):
        raise ValueError(
            f"num_scored: found {span.num_response_tokens} in a span of {len(span.token_ids_N)} "
            f"tokens, expected at most {max(num_inputs(span), 0)}"
        )


def _pack_samples(samples: Sequence[Sample], ids: Sequence[int], rules: PackingRules) -> MicroBatch:
    """Concatenate the sequences into a micro-batch, with the padding as an extra sequence."""
    spans = [sample.span for sample in samples]
    lengths = [num_inputs(span) for span in spans]
    # Each context-parallel rank holds two chunks of the sequence, and all must be equally long.
    multiple = rules.multiple * (2 * rules.cp if rules.cp > 1 else 1)
    padded = math.ceil(max(sum(lengths), MIN_TOKENS) / multiple) * multiple
    if missing := padded - sum(lengths):
        lengths.append(missing)
    tokens = [span.token_ids_N[:-1] for span in spans]
    tokens += [np.full(missing, PAD_ID, dtype=np.int32)] if missing else []
    top_ids_WK, top_logprobs_WK = _top_k(samples)
    return MicroBatch(
        token_ids_T=_int64(tokens),
        position_ids_T=_int64([np.arange(length) for length in lengths]),
        cu_seqlens=torch.tensor([0, *np.cumsum(lengths)], dtype=torch.int32),
        rows_W=_int64([*_scored_positions(spans, lengths)]),
        targets_W=_int64([span.token_ids_N[span.scored_positions_R] for span in spans]),
        weights_W=_float32([sample.weights_R for sample in samples]),
        known_WM=_known(samples),
        divergence_weights_W=_divergence_weights(samples),
        teachers=_teachers(samples),
        sample_ids=tuple(ids),
        rows_per_sample=tuple(span.num_scored for span in spans),
        branches=_branches(samples),
        top_ids_WK=top_ids_WK,
        top_logprobs_WK=top_logprobs_WK,
        routing_TLE=_routing(spans, sum(lengths)),
    )


def _routing(spans: Sequence[TokenSpan], num_tokens: int) -> torch.Tensor | None:
    """Concatenate the sequences' recorded MoE routing, or return None if none has any."""
    shapes = {span.routing_NLE.shape[1:] for span in spans if span.routing_NLE is not None}
    if not shapes:
        return None
    (shape,) = shapes
    routing_TLE = torch.full((num_tokens, *shape), -1)
    start = 0
    for span in spans:
        if span.routing_NLE is not None:
            known_NLE = span.routing_NLE[: num_inputs(span)].astype(np.int64)
            routing_TLE[start : start + len(known_NLE)] = torch.from_numpy(known_NLE)
        start += num_inputs(span)
    return routing_TLE


def _known(samples: Sequence[Sample]) -> torch.Tensor | None:
    """Concatenate the per-token constants, with zeros for the samples that have none."""
    widths = {sample.known_RM.shape[1] for sample in samples if sample.known_RM is not None}
    if not widths:
        return None
    (width,) = widths
    return _float32(
        [
            np.zeros((s.span.num_scored, width)) if s.known_RM is None else s.known_RM
            for s in samples
        ]
    )


def _divergence_weights(samples: Sequence[Sample]) -> torch.Tensor | None:
    weights = [sample.divergence_weights_R for sample in samples]
    if all(weights_R is None for weights_R in weights):
        return None
    zeros = [np.zeros(sample.span.num_scored) for sample in samples]
    return _float32([zeros[i] if w_R is None else w_R for i, w_R in enumerate(weights)])


def _branches(samples: Sequence[Sample]) -> dict[str, torch.Tensor]:
    """Return a boolean mask over the rows for each branch."""
    names = dict.fromkeys(sample.branch for sample in samples if sample.branch is not None)
    lengths = torch.tensor([sample.span.num_scored for sample in samples])
    return {
        name: torch.tensor([s.branch == name for s in samples]).repeat_interleave(lengths)
        for name in names
    }


def _top_k(samples: Sequence[Sample]) -> tuple[torch.Tensor | None, torch.Tensor | None]:
    """Return the rows' top-k IDs and log-probs, or Nones if no sample has any.

    Tables that are narrower than the widest are filled up with absent entries.
    """
    sizes = {sample.top_k.ids_RK.shape[1] for sample in samples if sample.top_k}
    if not sizes:
        return None, None
    shape = sum(sample.span.num_scored for sample in samples), max(sizes)
    ids_WK = np.full(shape, ABSENT_ID, dtype=np.int64)
    logprobs_WK = np.zeros(shape, dtype=np.float32)
    start = 0
    for sample in samples:
        rows = slice(start, start + sample.span.num_scored)
        if top := sample.top_k:
            size = top.ids_RK.shape[1]
            ids_WK[rows, :size] = top.ids_RK
            logprobs_WK[rows, :size] = top.logprobs_RK
            logprobs_WK[rows, size:] = ABSENT_LOGPROB
        start = rows.stop
    return torch.from_numpy(ids_WK), torch.from_numpy(logprobs_WK)


def _teachers(samples: Sequence[Sample]) -> dict[str, TeacherRows]:
    """Gather each teacher's hidden states at the rows with a nonzero divergence weight."""
    rows: dict[str, list[torch.Tensor]] = {}
    hidden: dict[str, list[torch.Tensor]] = {}
    start = 0
    for sample in samples:
        if sample.teacher is not None and sample.hidden_RD is not None:
            assert sample.divergence_weights_R is not None
            active_S = torch.from_numpy(sample.divergence_weights_R.nonzero()[0])
            rows.setdefault(sample.teacher, []).append(start + active_S)
            hidden_RD = sample.hidden_RD
            hidden_SD = hidden_RD if len(active_S) == len(hidden_RD) else hidden_RD[active_S]
            hidden.setdefault(sample.teacher, []).append(hidden_SD)
        start += sample.span.num_scored
    teachers = {
        name: TeacherRows(rows_S=torch.cat(rows[name]), hidden_SD=torch.cat(hidden[name]))
        for name in rows
    }
    return {name: teacher for name, teacher in teachers.items() if len(teacher.rows_S)}


def _scored_positions(
    spans: Sequence[TokenSpan], lengths: Sequence[int]
) -> Iterator[npt.NDArray[np.int64]]:
    """Yield the packed positions of the inputs that predict each span's scored tokens."""
    starts = np.cumsum([0, *lengths])
    for span, start in zip(spans, starts, strict=False):
        yield start + span.scored_positions_R - 1


def _context_parallel_slice(batch: MicroBatch, rules: PackingRules) -> MicroBatch:
    """Return this context-parallel rank's share of a single-sequence micro-batch.

    As in Megatron, the sequence is split into 2 * cp chunks, and rank r holds chunks r and 2 * cp -
    1 - r, in that order.
    """
    chunks = torch.arange(len(batch.token_ids_T)).chunk(2 * rules.cp)
    positions = torch.cat([chunks[rules.cp_rank], chunks[2 * rules.cp - 1 - rules.cp_rank]])
    local_index = torch.full_like(batch.token_ids_T, -1)
    local_index[positions] = torch.arange(len(positions))
    rows = local_index[batch.rows_W]
    is_local_W = rows >= 0
    return replace(
        select_rows(batch, is_local_W),
        token_ids_T=batch.token_ids_T[positions],
        # Padding can be treated as part of the sequence, because attention is causal.
        position_ids_T=positions,
        cu_seqlens=batch.cu_seqlens[[0, -1]],
        rows_W=rows[is_local_W],
        routing_TLE=None if batch.routing_TLE is None else batch.routing_TLE[positions],
    )


def select_rows(batch: MicroBatch, keep_W: torch.Tensor) -> MicroBatch:
    """Return the micro-batch with only the rows of the bool mask `keep_W`, which is on the host."""
    rows_S = keep_W.nonzero()[:, 0].to(batch.weights_W.device)

    def select(values: torch.Tensor | None) -> torch.Tensor | None:
        return None if values is None else values[rows_S]

    by_sample = torch.split(keep_W, list(batch.rows_per_sample)) if batch.rows_per_sample else ()
    return replace(
        batch,
        rows_W=batch.rows_W[rows_S],
        targets_W=batch.targets_W[rows_S],
        weights_W=batch.weights_W[rows_S],
        known_WM=select(batch.known_WM),
        divergence_weights_W=select(batch.divergence_weights_W),
        teachers=_kept_teacher_rows(batch.teachers, keep_W),
        top_ids_WK=select(batch.top_ids_WK),
        top_logprobs_WK=select(batch.top_logprobs_WK),
        rows_per_sample=tuple(int(keep_R.sum()) for keep_R in by_sample),
        branches={name: rows_W[keep_W] for name, rows_W in batch.branches.items()},
    )


def _kept_teacher_rows(
    teachers: Mapping[str, TeacherRows], keep_W: torch.Tensor
) -> dict[str, TeacherRows]:
    """Keep the teachers' rows that are in `keep_W`, and number them among the kept rows."""
    new_rows_W = keep_W.cumsum(0) - 1
    kept = {}
    for name, teacher in teachers.items():
        old_rows_S = teacher.rows_S.cpu()
        keep_S = keep_W[old_rows_S]
        if keep_S.any():
            rows_S = new_rows_W[old_rows_S[keep_S]].to(teacher.rows_S.device)
            kept[name] = replace(teacher, rows_S=rows_S, hidden_SD=teacher.hidden_SD[keep_S])
    return kept


def _float32(arrays: Sequence[npt.NDArray[np.floating]]) -> torch.Tensor:
    return torch.from_numpy(np.concatenate(arrays, dtype=np.float32))


def _int64(arrays: Sequence[npt.NDArray[np.integer]]) -> torch.Tensor:
    return torch.from_numpy(np.concatenate(arrays, dtype=np.int64, casting="unsafe"))
