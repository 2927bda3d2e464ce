"""Finds held-out rows that are duplicated in the training rows, and removes one of the copies.

The held-out copy is dropped, unless that would leave too few and there is no test file. Paraphrases
are not detected.
"""

import json
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import chain
from pathlib import Path

from megadistill.common.utils.atomic import atomic_file
from megadistill.data.overlap import RowIndex
from megadistill.data.records import Record
from megadistill.prepare.leaks import Conversation, find_leaks

MAX_REMOVED_SHARE = 0.5
"""Share of the training rows that may be removed to keep held-out rows."""


@dataclass(frozen=True, slots=True)
class Separation:
    """The held-out rows that do not leak into training, and the rows that were removed."""

    held_out: dict[str, list[Record]]
    num_checked: int
    num_dropped: int
    """Number of held-out rows that do not count."""
    removed: frozenset[int]
    """The positions that the removed rows had in the training file."""

    def caveats(self, name: str) -> list[str]:
        """Describe what was left out. `name` is `domain` or `general`."""
        caveats = []
        if self.num_dropped:
            caveats.append(
                f"{self.num_dropped:,} of {self.num_checked:,} held-out {name} rows repeat, "
                "continue or nearly duplicate a training row, and do not count."
            )
        if self.removed:
            caveats.append(
                f"{len(self.removed):,} {name} rows are left out of training because they "
                "repeat, continue or nearly duplicate held-out rows, of which too few would "
                "remain otherwise. A model that was already trained on them scores too high."
            )
        return caveats


def separate(
    held_out: Mapping[str, Sequence[Record]],
    train_file: Path,
    num_train: int,
    wanted_rows: int,
    *,
    is_lenient: bool = False,
) -> Separation:
    """Drop the held-out rows that a training row leaks. The order of the others is kept.

    With one row per turn of a chat, that would be nearly all. So if a set loses most of its rows,
    and has fewer than half of `wanted_rows` left, rows are removed from the training file instead
    until it has that many. Unless `is_lenient`, a prompt also leaks under another system prompt.
    """
    records = [record for rows in held_out.values() for record in rows]
    by_row = find_leaks([r.conversation for r in records], _conversations(train_file))
    found = iter(by_row if is_lenient else _with_shared_prompts(by_row, records, train_file))
    leaks = {side: [next(found) for _ in rows] for side, rows in held_out.items()}
    removed = _rows_to_remove(leaks, wanted_rows, MAX_REMOVED_SHARE * num_train)
    if removed:
        _remove_lines(train_file, removed)
    kept = {
        side: [
            row
            for row, duplicates in zip(rows, leaks[side], strict=True)
            if removed.issuperset(duplicates)
        ]
        for side, rows in held_out.items()
    }
    return Separation(kept, len(records), len(records) - sum(map(len, kept.values())), removed)


def _with_shared_prompts(
    leaks: Sequence[Sequence[int]], records: Sequence[Record], train_file: Path
) -> list[Sequence[int]]:
    """Add to each held-out row's leaks the training rows that a run would put on its side."""
    index = RowIndex()
    for conversation in chain((r.conversation for r in records), _conversations(train_file)):
        index.add(conversation, is_keyed=False)
    positions = [set(found) for found in leaks]
    for group in index.groups():
        trained = [row - len(records) for row in group if row >= len(records)]
        for row in (row for row in group if row < len(records)):
            positions[row].update(trained)
    return [sorted(found) for found in positions]


def _rows_to_remove(
    leaks: Mapping[str, Sequence[Sequence[int]]], wanted_rows: int, limit: float
) -> frozenset[int]:
    """Choose the training rows whose removal makes enough held-out rows of each set count."""
    candidates: list[tuple[int, Sequence[int]]] = []
    for rows in leaks.values():
        leaked = [duplicates for duplicates in rows if duplicates]
        num_clean = len(rows) - len(leaked)
        target = min(wanted_rows, len(rows))
        if 2 * num_clean < target:
            candidates += enumerate(leaked[: target - num_clean], start=num_clean)
    removed: set[int] = set()
    for _, duplicates in sorted(candidates, key=lambda one: one[0]):  # The smaller set comes first.
        if len(removed) + len(set(duplicates) - removed) <= limit:
            removed.update(duplicates)
    return frozenset(removed)


def _conversations(file: Path) -> Iterator[Conversation]:
    with file.open("rb") as stream:
        for line in stream:
            yield json.loads(line)["messages"]


def _remove_lines(file: Path, positions: frozenset[int]) -> None:
    with atomic_file(file) as temporary, file.open("rb") as old, temporary.open("wb") as new:
        new.writelines(line for position, line in enumerate(old) if position not in positions)
