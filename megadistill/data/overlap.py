"""Finds the rows that share a prompt or an image, so that none is both trained on and held out.

The hash of a split key sees one row at a time. It cannot know that another row has the same prompt
in another spelling or under another system prompt, begins the same chat, or shares an image.
"""

import json
import re
from array import array
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field

from megadistill.config import RunConfig
from megadistill.config.data import DataConfig
from megadistill.config.notices import warn_once
from megadistill.config.rows import Message
from megadistill.data.images.store import images_in
from megadistill.data.records import MEDICAL_CHOICE, MEDICAL_OPEN, Record
from megadistill.data.rows import unused
from megadistill.data.sources import read_pool
from megadistill.data.split import (
    LARGE_GROUP,
    Splitter,
    has_own_key,
    is_heldout,
    normalized,
    split_options,
    task_fields,
)

MAX_VARIANTS = 8
"""Number of different rows that may share an opening. With more, it is a greeting, or a stock
instruction about the text of the system prompt."""
_BETWEEN_DIGITS = re.compile(r" (?<=\d )(?=\d)")


@dataclass(frozen=True, slots=True, kw_only=True)
class Overlap:
    """The records whose side depends on other rows, by pool and then by ID."""

    sides: Mapping[str, Mapping[str, bool]] = field(default_factory=dict)
    """Whether a record is held out, where the hash of its own key says otherwise."""
    validated: Mapping[str, Mapping[str, str]] = field(default_factory=dict)
    """The name of a row in a pool with `heldout: true` that a record would give away."""


class RowIndex:
    """Hashes of the prompts and images of rows, which are numbered from 0 as they are added."""

    def __init__(self) -> None:
        self._hashes = array("q")
        self._rows = array("q")
        self.variants: list[int] = []
        """A hash of each row's system prompt and user turns."""
        self._continued: set[int] = set()
        """The same hash for the earlier turns of chats, which may have rows of their own."""
        self._is_keyed: list[bool] = []
        self._images: set[int] = set()
        self._wholes: list[int] = []
        """A hash of each keyed row with its answers."""

    def add(self, conversation: Sequence[Message], task: str = "", *, is_keyed: bool) -> None:
        """Index a row. `task` has any other fields that tell it apart.

        Of two rows that are both keyed, the user has decided whether they are related. They are
        grouped only if their answers are the same too.
        """
        system = "".join(_comparable(t["content"]) for t in conversation if t["role"] == "system")
        images = {hash(marker[1]) for marker in images_in(conversation)}
        openings = [hash(task)]
        for turn in conversation:
            if turn["role"] == "user":
                openings.append(hash((openings[-1], _comparable(turn["content"]))))
        *earlier, variant = (hash((system, one)) for one in openings)
        hashes = {*images, *openings[1:], *([*earlier[1:], variant] if system else ())}
        self._hashes.extend(hashes)
        self._rows.extend([len(self.variants)] * len(hashes))
        self.variants.append(variant)
        self._continued.update(earlier[1:])
        self._is_keyed.append(is_keyed)
        self._images |= images
        self._wholes.append(hash((task, str(conversation))) if is_keyed else 0)

    def groups(self) -> Iterator[list[int]]:
        """Yield the numbers of each set of rows that share an image or a prompt."""
        counts = Counter(self._hashes)
        shared: defaultdict[int, list[int]] = defaultdict(list)
        for value, row in zip(self._hashes, self._rows, strict=True):
            if counts[value] > 1:
                shared[value].append(row)
        for value, rows in shared.items():
            variants = {self.variants[row] for row in rows} - self._continued
            if all(self._is_keyed[row] for row in rows):
                yield from _grouped(rows, self._wholes)
            elif value in self._images or len(variants) <= MAX_VARIANTS:
                yield rows
            else:
                yield from _grouped(rows, self.variants)


def find_overlap(
    config: DataConfig, pools: Mapping[str, Iterable[Record]], by_columns: Collection[str] = ()
) -> Overlap:
    """Compare the records of some pools, if any of them are held out.

    Related rows all take the side of their smallest key. In the pools `by_columns`, a row's other
    fields count as part of its prompt.
    """
    joins = config.heldout_fraction > 0 and config.split != "id"
    if config.is_lenient or not (joins or any(config.pools[name].heldout for name in pools)):
        return Overlap()
    index = RowIndex()
    rows: list[tuple[str, str, str]] = []
    for name, records in pools.items():
        splitter = Splitter(config, by_columns=name in by_columns)
        # The caller reads the rows again, and reports their problems then.
        with unused.silenced(), suppress(ValueError):
            for record in records:
                is_keyed = has_own_key(record) and not config.pools[name].heldout
                task = task_of(record) if name in by_columns else ""
                index.add(record.conversation, task, is_keyed=is_keyed)
                rows.append((name, record.id, splitter.key(record, record.messages)))
    validated: defaultdict[str, dict[str, str]] = defaultdict(dict)
    related = []
    for group in index.groups():
        members = [rows[number] for number in group]
        split = [row for row in members if not config.pools[row[0]].heldout]
        # One prompt with many keys is a greeting, in chats whose later turns were cut off.
        prompts = {rows[number][2]: index.variants[number] for number in group}
        if max(Counter(prompts.values()).values()) <= MAX_VARIANTS:
            related.append({key for _, _, key in split})
        if held := next((row for row in members if config.pools[row[0]].heldout), None):
            for name, record_id, _ in split:
                validated[name][record_id] = f"record {held[1]!r} of pool {held[0]}"
    leaders = _smallest_keys(related) if joins else {}
    sides: defaultdict[str, dict[str, bool]] = defaultdict(dict)
    for name, record_id, key in rows:
        if key in leaders:
            sides[name][record_id] = is_heldout(leaders[key], config.heldout_fraction)
    return Overlap(sides=dict(sides), validated=dict(validated))


def run_overlap(config: RunConfig) -> Overlap:
    """Compare the records of all pools that a run uses."""
    names = sorted(config.data.pools.keys() & config.used_pools)
    pools = {name: run_records(config, name) for name in names}
    return find_overlap(config.data, pools, config.algorithm.reset_pools)


def run_records(config: RunConfig, name: str) -> Iterator[Record]:
    """Read a pool as this run does."""
    algorithm = config.algorithm
    return read_pool(
        config.data.pools[name],
        f"data.pools.{name}",
        columns=name in algorithm.pools_with_columns,
        teacher_columns=config.teacher_columns.get(name, ()),
        needs_answers=name in algorithm.answered_pools,
        keeps_unfinished=name in algorithm.distilled_pools,
    )


def task_of(record: Record) -> str:
    """Return the fields from which an environment builds a row's task, as text."""
    return json.dumps(task_fields(record), sort_keys=True)


def _grouped(rows: Iterable[int], values: Sequence[int]) -> Iterator[list[int]]:
    groups: defaultdict[int, list[int]] = defaultdict(list)
    for row in rows:
        groups[values[row]].append(row)
    return (group for group in groups.values() if len(group) > 1)


def _smallest_keys(related: Iterable[set[str]]) -> dict[str, str]:
    """Map keys to the smallest key that a chain of these sets connects them with, if another."""
    parents: dict[str, str] = {}

    def leader(key: str) -> str:
        while key in parents:
            parents[key] = parents.get(parents[key], parents[key])
            key = parents[key]
        return key

    for keys in filter(None, related):
        smallest, *others = sorted(set(map(leader, keys)))
        parents |= dict.fromkeys(others, smallest)
    leaders = {key: leader(key) for key in list(parents)}
    if (largest := max(Counter(leaders.values()).values(), default=0)) >= LARGE_GROUP:
        warn_once(
            f"{largest + 1} or more rows are connected by the images or prompts that they share, "
            "so they are all trained on or all held out. To split them, give each row a "
            "`split_key`."
        )
    return leaders


def _comparable(text: str) -> str:
    """Remove case, spacing, final punctuation and the order of a question's options from a text."""
    question, options = split_options(text.removesuffix(MEDICAL_CHOICE).removesuffix(MEDICAL_OPEN))
    parts = (normalized(part).casefold().rstrip(" .?!。") for part in (question, *options))
    question, *options = (_BETWEEN_DIGITS.sub("_", part).replace(" ", "") for part in parts)
    return "\n".join([question, *sorted(options)])
