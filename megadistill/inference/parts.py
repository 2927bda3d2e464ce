"""One engine's share of a model's prompts, and the joining of all engines' results."""

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, fields, is_dataclass
from itertools import chain
from typing import Any, cast


@dataclass(frozen=True, slots=True)
class Part:
    """Slice `index` of `count` contiguous ones, which keeps prompts with one prefix together."""

    index: int
    count: int

    def span(self, length: int) -> slice:
        """Return its positions in a sequence. The first part is empty only if the sequence is."""
        start, stop = (math.ceil(length * n / self.count) for n in (self.index, self.index + 1))
        return slice(start, stop)

    def of[T](self, items: Sequence[T]) -> list[T]:
        """Return its share of a sequence."""
        return list(items[self.span(len(items))])

    def across[T](self, groups: Mapping[str, Sequence[T]]) -> dict[str, list[T]]:
        """Divide the concatenation of `groups`, so that a part has items of only a few of them."""
        pairs = self.of([(name, item) for name, group in groups.items() for item in group])
        return {name: [item for group, item in pairs if group == name] for name in groups}


WHOLE = Part(0, 1)


def join_groups[T](parts: Iterable[Mapping[str, Sequence[T]]]) -> dict[str, tuple[T, ...]]:
    """Concatenate the results of each named group, given all parts in order."""
    groups: dict[str, tuple[T, ...]] = {}
    for part in parts:
        for name, results in part.items():
            groups[name] = (*groups.get(name, ()), *results)
    return groups


def join_parts[T](parts: Sequence[T]) -> T:
    """Join the results of all parts, in order, through nested dataclasses and dicts.

    Tuples are concatenated, and a tuple of strings, such as notes, keeps each string once. Any
    other value must be the same in all parts that have it.
    """
    values: Sequence[Any] = [one for one in parts if one is not None] or [None]
    joined = values[0]
    if is_dataclass(values[0]):
        by_field = [{f.name: getattr(one, f.name) for f in fields(one)} for one in values]
        joined = type(joined)(**join_parts(by_field))
    elif isinstance(joined, dict):
        keys = dict.fromkeys(chain(*values))
        joined = {key: join_parts([one[key] for one in values if key in one]) for key in keys}
    elif isinstance(joined, tuple):
        joined = tuple(chain(*values))
        if all(isinstance(one, str) for one in joined):
            joined = tuple(dict.fromkeys(joined))
    return cast("T", joined)
