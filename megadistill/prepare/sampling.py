"""Deterministic, seeded sampling of files and rows. Uses 16 bytes per candidate row."""

from collections.abc import Mapping, Sequence

import numpy as np
import numpy.typing as npt

from megadistill.data.split import stable_hash

_Keys = npt.NDArray[np.uint64]


def largest_remainder(weights: Mapping[str, int], total: int) -> dict[str, int]:
    """Apportion `total` in proportion to the weights, by the largest remainder method."""
    total_weight = sum(weights.values())
    shares = {name: total * weight // total_weight for name, weight in weights.items()}
    by_remainder = sorted(weights, key=lambda name: -(total * weights[name] % total_weight))
    for name in by_remainder[: total - sum(shares.values())]:
        shares[name] += 1
    return shares


def shard_order(total: int, first: int) -> list[int]:
    """Order the indices of `total` files: `first` evenly spaced ones, then the others shuffled.

    Large datasets are often sorted by origin, so evenly spaced files are more representative than
    the leading ones. The order ignores the seed, so that another seed needs no new downloads.
    """
    first = min(first, total)
    spaced = [(2 * index + 1) * total // (2 * first) for index in range(first)]
    others = set(range(total)) - set(spaced)
    return spaced + sorted(others, key=lambda index: stable_hash(f"shard/{index}"))


def draw_rows(sizes: Sequence[int], count: int, seed: int, name: str) -> list[tuple[int, int]]:
    """Sample `count` rows without replacement, as (file index, 1-based row number) pairs.

    Each row gets a random key that depends only on the seed, the name and its position, and rows
    are returned in key order. A smaller sample is therefore a prefix of a larger one.
    """
    keys = []
    for index, size in enumerate(sizes):
        offset = np.uint64(stable_hash(f"{seed}/{name}/{index}"))
        keys.append(_mix(np.arange(1, size + 1, dtype=np.uint64) + offset))
    order = np.argsort(np.concatenate(keys), kind="stable")[:count]
    ends = np.cumsum(sizes)
    files = np.searchsorted(ends, order, side="right")
    numbers = order - (ends - sizes)[files] + 1
    return list(zip(files.tolist(), numbers.tolist(), strict=True))


def _mix(values: _Keys) -> _Keys:
    """Apply the SplitMix64 finalizer, a bijection that scrambles consecutive integers."""
    mixed: _Keys = values * np.uint64(0x9E3779B97F4A7C15)
    for shift, factor in ((30, 0xBF58476D1CE4E5B9), (27, 0x94D049BB133111EB)):
        mixed = (mixed ^ (mixed >> np.uint64(shift))) * np.uint64(factor)
    return mixed ^ (mixed >> np.uint64(31))
