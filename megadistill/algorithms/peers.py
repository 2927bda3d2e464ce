"""Statistics of a batch that is sharded over data-parallel replicas.

Every function here is collective, and exchanges at most a small record per sample. With one
replica, the results are bitwise those of NumPy on the whole batch.

Shape suffixes: N values on this replica, D candidate digits, 2 the two neighbors of a quantile.
"""

import math
import pickle
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, Protocol, Self

import numpy as np
import numpy.typing as npt

DIGIT_BITS = 8
"""Bits of a quantile that one exchange determines."""


class Replicas(Protocol):
    """The replicas that share a batch."""

    def gather[Value](self, value: Value) -> list[Value]:
        """Return each replica's small, picklable `value`, in the same order on every rank."""


class Alone:
    """The `Replicas` of a replica that holds the whole batch."""

    def gather[Value](self, value: Value) -> list[Value]:
        return [value]


ALONE = Alone()


@dataclass(frozen=True, slots=True)
class Total:
    """One replica's contribution to a mean."""

    sum: np.number[Any]
    count: int

    @classmethod
    def of(cls, values: npt.ArrayLike, dtype: npt.DTypeLike | None = None) -> Self:
        """Sum `values` in `dtype`, which defaults to their own."""
        return cls(np.sum(values, dtype=dtype), np.size(values))


def merge[Value](peers: Replicas, by_index: Mapping[int, Value]) -> dict[int, Value]:
    """Return every replica's entries, sorted by their position in the batch."""
    merged = {index: value for part in peers.gather(by_index) for index, value in part.items()}
    return {index: merged[index] for index in sorted(merged)}


def means(peers: Replicas, totals: Mapping[str, Total]) -> dict[str, float]:
    """Return each named mean over all replicas. A mean of no values is left out."""
    by_name: dict[str, list[Total]] = {}
    for part in peers.gather(totals):
        for name, total in part.items():
            by_name.setdefault(name, []).append(total)
    return {
        name: float(np.sum([part.sum for part in parts]) / sum(part.count for part in parts))
        for name, parts in by_name.items()
        if any(part.count for part in parts)
    }


def quantile(peers: Replicas, values_N: npt.NDArray[np.floating[Any]], fraction: float) -> float:
    """Compute `np.quantile` of all replicas' values, which must have one dtype, exactly."""
    parts = peers.gather((len(values_N), bool(np.isnan(values_N).any())))
    if any(has_nan for _, has_nan in parts):
        return math.nan
    last = sum(count for count, _ in parts) - 1
    position = last * float(fraction)
    ranks_2 = np.minimum(math.floor(position) + np.arange(2), last)
    return float(np.quantile(_order_statistics(peers, values_N, ranks_2), position % 1))


@contextmanager
def shared_errors(peers: Replicas) -> Iterator[None]:
    """Raise an exception from any replica's block on all of them, so that none is left waiting.

    The block must not contain collectives.
    """
    try:
        yield
    except Exception as error:
        peers.gather(portable(error))
        raise
    errors: list[Exception | None] = peers.gather(None)
    for replica, other in enumerate(errors):
        if other is not None:
            other.add_note(f"raised on data-parallel replica {replica}")
            raise other


def portable(error: Exception) -> Exception:
    """Return `error`, or a `RuntimeError` with its text if it cannot be sent to another rank."""
    try:
        pickle.loads(pickle.dumps(error))
    except Exception:  # noqa: BLE001 - a user's exception class can fail in any way
        return RuntimeError(f"{type(error).__name__}: {error}")
    return error


def _order_statistics(
    peers: Replicas, values_N: npt.NDArray[np.floating[Any]], ranks_2: npt.NDArray[np.int64]
) -> npt.NDArray[np.floating[Any]]:
    """Return the values at `ranks_2` in the sorted union of all replicas' values (radix select).

    Each float maps to an unsigned integer key with the same order. The wanted key is the largest
    one that has at most `rank` keys below it, and is found digit by digit from such counts.
    """
    unsigned = np.dtype(f"u{values_N.itemsize}")
    num_bits = 8 * values_N.itemsize
    sign = unsigned.type(1 << (num_bits - 1))
    bits_N = values_N.view(unsigned)
    keys_N = np.sort(np.where(bits_N & sign, ~bits_N, bits_N | sign))
    digits_D = np.arange(2**DIGIT_BITS, dtype=unsigned)
    keys_2 = np.zeros(2, dtype=unsigned)
    for shift in reversed(range(0, num_bits, DIGIT_BITS)):
        candidates_2D = keys_2[:, None] | (digits_D << shift)
        below_2D = np.sum(peers.gather(np.searchsorted(keys_N, candidates_2D)), axis=0)
        keys_2 = np.where(below_2D <= ranks_2[:, None], candidates_2D, 0).max(axis=1)
    return np.where(keys_2 & sign, keys_2 ^ sign, ~keys_2).view(values_N.dtype)
