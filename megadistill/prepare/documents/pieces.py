"""The pieces that passages are made of, and how they are cut and grouped by length.

Lengths are in UTF-8 bytes, which follow token counts across scripts better than words do.
"""

import re
import unicodedata
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import pairwise

_BREAKS = (re.compile(r"\n"), re.compile(r"[.;,]\s+|[\uff0c\u3001\uff1b]"), re.compile(r"\s+"))


@dataclass(frozen=True, slots=True)
class Fact:
    """A sentence, list item, table cell or code block, with what is needed to understand it."""

    text: str
    lead_in: str = ""
    """The words that introduce it, or the question that it answers."""
    row: str = ""
    """The cells that identify a cell's row, as `Column: value` pairs."""
    column: str = ""

    def __str__(self) -> str:
        place = "; ".join(filter(None, [self.row, self.column]))
        return " ".join(filter(None, [self.lead_in, place and f"{place}:", self.text]))


@dataclass(frozen=True, slots=True)
class Piece:
    """A block, or a part of a long one, that fits in a passage."""

    text: str
    facts: Sequence[Fact] = ()
    opening: str = ""
    """The lead-ins and table header to repeat if a passage starts with this piece."""


def fitting(text: str, limit: int, breaks: Sequence[re.Pattern[str]] = _BREAKS) -> list[str]:
    """Split a text that is too long at lines, or else at clauses, words or characters."""
    if _size(text) <= limit:
        return [text]
    if breaks:
        coarse = _split_after(breaks[0], text)
        parts = [part for one in coarse for part in fitting(one, limit, breaks[1:])]
    else:  # A vowel sign or an accent stays with its letter.
        starts = [i for i, c in enumerate(text) if not i or unicodedata.category(c)[0] != "M"]
        parts = [text[start:end] for start, end in pairwise([*starts, len(text)])]
    return [joined(group).text for group in packed(list(map(Piece, parts)), limit)]


def packed(pieces: Sequence[Piece], limit: int) -> Iterator[list[Piece]]:
    """Group consecutive pieces evenly, so that the last group is not a lone sentence."""
    remaining = sum(_size(piece.text) for piece in pieces)
    group: list[Piece] = []
    size = 0
    for piece in pieces:
        is_even = remaining <= 2 * limit and remaining > limit and 2 * size >= remaining
        if group and piece.text.strip() and (is_even or size + _size(piece.text) > limit):
            yield group
            remaining -= size
            group = []
            size = 0
        group.append(piece)
        size += _size(piece.text)
    if group:
        yield group


def joined(pieces: Sequence[Piece]) -> Piece:
    """Concatenate consecutive pieces."""
    facts = [fact for piece in pieces for fact in piece.facts]
    return Piece("".join(piece.text for piece in pieces), facts, pieces[0].opening)


def _split_after(pattern: re.Pattern[str], text: str) -> list[str]:
    ends = [0, *(match.end() for match in pattern.finditer(text)), len(text)]
    return [text[start:end] for start, end in pairwise(ends) if start < end]


def _size(text: str) -> int:
    return len(text.encode())
