"""One engine's share of a model's prompts, and the joining of all engines' results."""

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Part:
    """Slice `index` of `count` contiguous ones, which keeps prompts with one prefix together."""

    index: int
    count: int

    def of[T](self, items: Sequence[T]) -> list[T]:
        """Return its share of a sequence. The first part is empty only if the sequence is."""
        start, stop = (math.ceil(len(items) * n / self.count) for n in (self.index, self.index + 1))
        return list(items[start:stop])


def join_groups[T](parts: Iterable[Mapping[str, Sequence[T]]]) -> dict[str, tuple[T, ...]]:
    """Concatenate the results of each named group, given all parts in order."""
    groups: dict[str, tuple[T, ...]] = {}
    for part in parts:
        for name, results in part.items():
            groups[name] = (*groups.get(name, ()), *results)
    return groups
