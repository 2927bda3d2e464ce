"""What sequences of a micro-batch begin with alike, a system prompt or a whole prompt, goes through the model once.

A token's hidden states depend on nothing behind it, so that those of equal prefixes are equal. Attention alone sees
the sequences whole (`megatron/self_attention.py`). Shape legend: A tokens of all sequences, T those that are computed.
"""

from collections.abc import Sequence
from dataclasses import replace
from itertools import pairwise, starmap

import numpy as np
import torch
from torch.nn import functional

from megadistill.types import Int64Array, MicroBatch, TokenSpan


def groups(spans: Sequence[TokenSpan], max_tokens: int) -> list[list[int]]:
    """Indices of spans that shall stay together: responses to one prompt, as many as `max_tokens` inputs allow."""
    found: list[list[int]] = []
    newest: dict[bytes, tuple[list[int], int]] = {}
    for index, span in enumerate(spans):
        size = len(span.token_ids_N)
        prompt = span.token_ids_N[: size - span.num_scored].tobytes()
        group, load = newest.get(prompt, ([], 0))
        if not group or load + size - 1 > max_tokens:
            group, load = [], 0
            found.append(group)
        group.append(index)
        newest[prompt] = group, load + size - 1
    return found


def num_computed(spans: Sequence[TokenSpan], max_tokens: int) -> int:
    """Tokens that go through the model where each of the `groups` has its prompt once."""
    return sum(
        len(spans[first].token_ids_N) - 1 + sum(spans[other].num_scored for other in others)
        for first, *others in groups(spans, max_tokens)
    )


def num_repeated(spans: Sequence[TokenSpan]) -> int:
    """Tokens that sharing would save if all `spans` lay in one micro-batch."""
    prompts = [span.token_ids_N[: -span.num_scored - 1, None] for span in spans]
    return sum(starmap(_num_common, pairwise(sorted(prompts, key=np.ndarray.tobytes))))


def share_prefixes(batch: MicroBatch, multiple: int) -> MicroBatch:
    """A micro-batch without padding, less the tokens that it repeats, padded to a `multiple` by one more sequence."""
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
    """Of each token the place of the one that is computed for it. Rows stand for themselves."""
    inputs = batch.token_ids_T[:, None].numpy()
    if batch.routing_TLE is not None:  # with other experts a token is another
        inputs = np.hstack([inputs, batch.routing_TLE.flatten(1).numpy()])
    bounds = pairwise(batch.cu_seqlens.tolist())
    prompts = [
        slice(start, end - num_rows)
        for (start, end), num_rows in zip(bounds, batch.rows_per_sample, strict=True)
    ]
    originals_A = np.arange(len(inputs))
    # In a dictionary's order a prompt has most in common with the one before it.
    for before, own in pairwise(sorted(prompts, key=lambda prompt: inputs[prompt].tobytes())):
        common = _num_common(inputs[before], inputs[own])
        originals_A[own][:common] = originals_A[before][:common]
    return originals_A


def _num_common(first: np.ndarray, second: np.ndarray) -> int:
    """Rows that two matrices begin with alike."""
    most = min(len(first), len(second))
    return int((first[:most] == second[:most]).all(1).cumprod().sum())
