"""The raw row that every source yields, and the error for a row that cannot be used."""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path
from typing import Any, Self

Contents = Iterator[tuple[int, Any]]
"""Pairs of a 1-based row number and the row's JSON value (a `BadRowError` if unreadable)."""


class BadRowError(ValueError):
    """A row that cannot be used."""

    def __init__(self, reason: str, why: str, place: str = "the row") -> None:
        """Build the message from the row's location, `place`, followed by `why`.

        `reason` is a short code by which bad rows are counted.
        """
        super().__init__(f"{place} {why}")
        self.reason = reason
        self.why = why

    def at(self, place: str) -> Self:
        """Return a copy of this error with the row's location filled in."""
        return type(self)(self.reason, self.why, place)


@dataclass(frozen=True, slots=True, kw_only=True)
class Row:
    """A raw row of a data file or dataset."""

    source: str
    """The path of the file, or a description of another source."""
    stem: str
    number: int
    """1-based row number."""
    content: Any
    """The row's JSON value, or a `BadRowError` if it cannot be read."""
    directory: Path | None = None
    """The directory of the row's dataset, if `source` is not a file."""

    @property
    def folder(self) -> Path:
        """The folder of the row's data. For a custom source, it is the working directory."""
        return self.directory or _parent(self.source)

    @property
    def place(self) -> str:
        return f"{self.source}: row {self.number}"

    @property
    def name(self) -> str:
        """The default ID, for rows without an ID field."""
        return f"{self.stem}-{self.number}"

    @property
    def values(self) -> dict[str, Any]:
        """The row's fields. Raises `BadRowError` if it is unreadable or not an object."""
        if isinstance(self.content, BadRowError):
            raise self.content.at(self.place)
        if not isinstance(self.content, dict):
            kind = "list" if isinstance(self.content, list) else "single value"
            why = f"is a {kind}, expected an object with fields"
            raise BadRowError("not_an_object", why, self.place)
        return self.content


def match_fields(values: Mapping[str, Any], names: Iterable[str]) -> dict[str, Any]:
    """Rename the fields that differ from one of `names` only in case or padding.

    An exact name always wins, and a name that several fields resemble matches none of them.
    """
    wanted = set(names)
    missing = {_folded(name): name for name in sorted(wanted - values.keys())}
    similar: dict[str, list[str]] = {}
    for key in values.keys() - wanted:
        if name := missing.get(_folded(str(key))):
            similar.setdefault(name, []).append(key)
    renamed = {keys[0]: name for name, keys in similar.items() if len(keys) == 1}
    return {renamed.get(key, key): value for key, value in values.items()}


@lru_cache(maxsize=64)
def _parent(source: str) -> Path:
    return Path(source).parent


def _folded(name: str) -> str:
    return name.strip().casefold()
