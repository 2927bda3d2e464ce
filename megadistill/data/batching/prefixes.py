"""Prefix sharing: computes a prefix that several sequences in a micro-batch share only once.

The shared prefix may be a system prompt or a whole prompt. In a causal model, a token's hidden
states do not depend on later tokens, so equal prefixes have equal hidden states. Only the keys and
values of attention, and recurrent layers, see the whole sequences
(`models/megatron/layers/sequences.py`).

Shape legend: A tokens of all sequences, T tokens that are computed, R scored tokens of one.
"""

from bisect import bisect, insort
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from itertools import pairwise, starmap

import numpy as np
import torch
from torch.nn import functional

from megadistill.types import Int64Array, MicroBatch, TokenSpan


def groups(spans: Sequence[TokenSpan], max_tokens: int, max_copied: int) -> list[list[int]]:
    """Group the indices of spans with the same prompt.

    A group computes at most `max_tokens` inputs, and has at most `max_copied` with all copies.
    """
    result: list[list[int]] = []
    open_groups: dict[bytes, tuple[list[int], int]] = {}
    for index, (span, prefix) in enumerate(zip(spans, _prefixes(spans), strict=True)):
        key = prefix.tobytes()
        group, own = open_groups.get(key, ([], 0))
        own += span.num_response_tokens
        computed = len(prefix) + own
        if not group or computed > max_tokens or computed + len(group) * len(prefix) > max_copied:
            group, own = [], span.num_response_tokens
            result.append(group)
        group.append(index)
        open_groups[key] = group, own
    return result


def num_computed(spans: Sequence[TokenSpan], max_tokens: int, max_copied: int) -> int:
    """Count the tokens that are computed if each of the `groups` computes its prompt once."""
    return sum(
        len(spans[first].token_ids_N) - 1 + sum(spans[i].num_response_tokens for i in others)
        for first, *others in groups(spans, max_tokens, max_copied)
    )


@dataclass(slots=True)
class _Bin:
    """A micro-batch that is being filled."""

    ranks: list[int] = field(default_factory=list)
    """The sorted places of its groups, in the lexicographic order of their prompts."""
    computed: int = 0
    copied: int = 0

    def shared(self, rank: int, common: Int64Array) -> int:
        """Count the tokens of a group's prompt that this micro-batch already holds.

        `common[i]` is the length of the common prefix of the groups at the places i and i + 1.
        """
        place = bisect(self.ranks, rank)
        nearest = self.ranks[max(place - 1, 0) : place + 1]
        return max(int(common[min(one, rank) : max(one, rank)].min()) for one in nearest)


def pack_shared(spans: Sequence[TokenSpan], max_tokens: int, max_copied: int) -> list[list[int]]:
    """Pack the `groups` into micro-batches with the same limits, in which a prefix counts once.

    The largest group goes first, each into the micro-batch that has the most of its prompt.
    """
    prefixes = _prefixes(spans)
    units = sorted(groups(spans, max_tokens, max_copied), key=lambda u: prefixes[u[0]].tobytes())
    prompts = [prefixes[unit[0]] for unit in units]
    common = np.array([*starmap(_num_common, pairwise(prompts))], dtype=np.int64)
    own = [sum(spans[index].num_response_tokens for index in unit) for unit in units]
    sizes = [len(prompt) + tokens for prompt, tokens in zip(prompts, own, strict=True)]
    bins: list[_Bin] = []
    for rank in sorted(range(len(units)), key=lambda rank: (-sizes[rank], units[rank])):
        copied = len(units[rank]) * len(prompts[rank]) + own[rank]
        least = sizes[rank] - common[max(rank - 1, 0) : rank + 1].max(initial=0)
        options = [
            (added, one)
            for one in bins
            if one.computed + least <= max_tokens and one.copied + copied <= max_copied
            if one.computed + (added := sizes[rank] - one.shared(rank, common)) <= max_tokens
        ]
        added, chosen = min(options, key=lambda option: option[0], default=(sizes[rank], _Bin()))
        if not chosen.ranks:
            bins.append(chosen)
        insort(chosen.ranks, rank)
        chosen.computed += added
        chosen.copied += copied
    return [sorted(index for rank in one.ranks for index in units[rank]) for one in bins]


def _prefixes(spans: Sequence[TokenSpan]) -> list[Int64Array]:
    """Return the inputs before each response, as rows of a token and a hash of recorded experts."""
    prefixes = []
    for span in spans:
        token_ids = span.token_ids_N[: -span.num_response_tokens - 1]
        prefix = np.zeros((len(token_ids), 2), dtype=np.int64)
        prefix[:, 0] = token_ids
        if span.routing_NLE is not None:
            known_NLE = span.routing_NLE[: len(prefix)].astype(np.int64) + 1
            factors_LE = np.random.default_rng(0).integers(2**40, size=known_NLE.shape[1:])
            prefix[: len(known_NLE), 1] = (known_NLE * factors_LE).sum((1, 2))
        prefixes.append(prefix)
    return prefixes


def num_repeated(spans: Sequence[TokenSpan]) -> int:
    """Count the tokens that prefix sharing would save if all `spans` were in one micro-batch."""
    prompts = [span.token_ids_N[: -span.num_response_tokens - 1, None] for span in spans]
    return sum(starmap(_num_common, pairwise(sorted(prompts, key=np.ndarray.tobytes))))


def share_prefixes(batch: MicroBatch, multiple: int) -> MicroBatch:
    """Remove repeated prefix tokens from an unpadded micro-batch, then pad it to `multiple`.

    The padding forms an extra sequence.
    """
    originals_A = _originals(batch)
    size = len(originals_A)
    missing = -len(np.unique(originals_A)) % multiple
    padded_A = np.concatenate([originals_A, size + np.arange(missing)])
    computed_T, copies_A = map(torch.from_numpy, np.unique(padded_A, return_inverse=True))
    routing_TLE = batch.routing_TLE
    if routing_TLE is not None:
        routing_TLE = functional.pad(routing_TLE, (0, 0, 0, 0, 0, missing), value=-1)[computed_T]
    return replace(
        batch,
        token_ids_T=functional.pad(batch.token_ids_T, (0, missing))[computed_T],
        position_ids_T=torch.cat([batch.position_ids_T, torch.arange(missing)])[computed_T],
        cu_seqlens=functional.pad(batch.cu_seqlens, (0, min(missing, 1)), value=size + missing),
        rows_W=copies_A[batch.rows_W],
        routing_TLE=routing_TLE,
        computed_T=computed_T,
        copies_A=copies_A,
    )


def _originals(batch: MicroBatch) -> Int64Array:
    """Map each token to the position computed in its place. Scored rows map to themselves."""
    inputs = batch.token_ids_T[:, None].numpy()
    if batch.routing_TLE is not None:  # Tokens routed to different experts cannot be shared.
        inputs = np.hstack([inputs, batch.routing_TLE.flatten(1).numpy()])
    bounds = pairwise(batch.cu_seqlens.tolist())
    rows = torch.split(batch.rows_W, list(batch.rows_per_sample))
    prompts = [
        slice(start, int(rows_R[0]) if len(rows_R) else end)
        for (start, end), rows_R in zip(bounds, rows, strict=True)
    ]
    originals_A = np.arange(len(inputs))
    # In lexicographic order, no earlier prompt shares a longer prefix than the previous one.
    for previous, current in pairwise(sorted(prompts, key=lambda prompt: inputs[prompt].tobytes())):
        common = _num_common(inputs[previous], inputs[current])
        originals_A[current][:common] = originals_A[previous][:common]
    return originals_A


def _num_common(first: np.ndarray, second: np.ndarray) -> int:
    """Count the leading rows that two matrices have in common."""
    length = min(len(first), len(second))
    return int((first[:length] == second[:length]).all(1).cumprod().sum())
