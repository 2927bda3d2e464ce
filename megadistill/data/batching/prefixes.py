"""Prefix sharing: computes a prefix that several sequences in a micro-batch share only once.

The shared prefix may be a system prompt or a whole prompt. In a causal model, a token's hidden
states do not depend on later tokens, so equal prefixes have equal hidden states. Only attention
sees the expanded sequences (`megatron/layers/self_attention.py`).

Shape legend: A tokens of all sequences, T tokens that are computed, R scored tokens of one.
"""

from collections.abc import Sequence
from dataclasses import replace
from itertools import pairwise, starmap

import numpy as np
import torch
from torch.nn import functional

from megadistill.types import Int64Array, MicroBatch, TokenSpan


def groups(spans: Sequence[TokenSpan], max_tokens: int) -> list[list[int]]:
    """Group the indices of spans with the same prompt, up to `max_tokens` inputs per group."""
    result: list[list[int]] = []
    open_groups: dict[bytes, tuple[list[int], int]] = {}
    for index, span in enumerate(spans):
        size = len(span.token_ids_N)
        prompt = span.token_ids_N[: size - span.num_response_tokens].tobytes()
        group, load = open_groups.get(prompt, ([], 0))
        if not group or load + size - 1 > max_tokens:
            group, load = [], 0
            result.append(group)
        group.append(index)
        open_groups[prompt] = group, load + size - 1
    return result


def num_computed(spans: Sequence[TokenSpan], max_tokens: int) -> int:
    """Count the tokens that are computed if each of the `groups` computes its prompt once."""
    return sum(
        len(spans[first].token_ids_N) - 1 + sum(spans[i].num_response_tokens for i in others)
        for first, *others in groups(spans, max_tokens)
    )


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
