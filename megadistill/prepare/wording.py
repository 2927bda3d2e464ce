"""Compares the wording of two texts in any script, apart from case, punctuation and spacing."""

import re
import string
from collections.abc import Sequence
from dataclasses import dataclass
from difflib import SequenceMatcher
from functools import lru_cache
from itertools import compress, count, filterfalse
from operator import ne

from megadistill.evaluate.answers.text import UNSPACED, spaced_punctuation

MAX_PLACES = 2
"""Number of places in which a small edit may change a text."""
MAX_WORDS = 2
"""Size of the largest small edit, in words."""
TYPO_WORDS = 0.5
CHARACTER_WORDS = 0.5
"""The sizes in words of a typo, and of one character of a script without spaces."""
MAX_TOKENS = round(MAX_WORDS / CHARACTER_WORDS)
MIN_TYPO_LETTERS = 5
"""Below this length, changing a letter usually gives another word, as in `Iran` and `Iraq`."""
EDGE_TOKENS = 32
"""The tokens at each end of a long difference, within which the places of a small edit lie."""

_NUMBER = r"(?:(?<![a-z\d.])-?\.?)?\d+(?:[.,:]\d+)*"
_WORD = re.compile(
    rf"[^\s\d{UNSPACED}{re.escape(string.punctuation)}]+|[{UNSPACED}]|[%&#$()\[\]{{}}]"
)
_TOKEN = re.compile(
    rf"""
    (?:[ ](?!-))?+  # Skipping a space here saves a failed attempt before every word.
    ( {_WORD.pattern} | {_NUMBER} | [+*/^<>=|] | !=
    | (?<=[\d)])[ ]?-(?=[ ]?[\d(])  # A minus sign, which is not a hyphen.
    )
    """,
    re.VERBOSE,
)
_ASIDE = re.compile(r"[(\[]([^\W\d]{2}[\w ,]*)[)\]]|\*\*(?=[^\W\d])|(?<=[^\W\d]{2})\*\*")
"""Words in brackets, and Markdown's emphasis. Other brackets and asterisks may be a formula's."""
_CHARACTER = re.compile(f"[{UNSPACED}]")


@dataclass(frozen=True, slots=True)
class Wording:
    """The words, numbers and operators of a text."""

    tokens: tuple[str, ...]
    """In a script without spaces, each character is a token."""
    numbers: tuple[str, ...]
    """The tokens that are numbers or operators."""
    key: int
    """A hash that ignores the boundaries of words, but not those of numbers. It differs between
    processes."""


@dataclass(frozen=True, slots=True)
class Edit:
    """A small difference between two texts."""

    words: float
    """Its size."""
    adds_words: bool
    """Whether one text has a word where the other has none."""
    replaces_words: bool
    """Whether the texts have different words in one place, other than by a typo."""
    replaces_letters: bool
    """Whether a typo replaces a letter, which may give another word, as in `nitrite`."""


@lru_cache(maxsize=256)  # System prompts, labels and the earlier turns of a chat recur.
def wording_of(text: str) -> Wording:
    """Split a text into lowercase tokens."""
    text = text.casefold() if text.isascii() else spaced_punctuation(text.casefold())
    has_aside = "(" in text or "[" in text or "**" in text
    found = _TOKEN.findall(_ASIDE.sub(r" \1 ", text) if has_aside else text)
    if " -" in found:
        found = [token.lstrip(" ") for token in found]
    tokens = tuple(found) or (text.strip(),)
    numbers = tuple(filterfalse(_WORD.match, filterfalse(str.isalpha, found)))
    return Wording(tokens, numbers, hash(("".join(tokens), numbers)))


def size_in_words(tokens: Sequence[str]) -> float:
    """Return the length of some tokens in words."""
    if all(map(str.isascii, tokens)):
        return len(tokens)
    return sum(CHARACTER_WORDS if _CHARACTER.match(token) else 1 for token in tokens)


def small_edit(first: Sequence[str], second: Sequence[str]) -> Edit | None:
    """Describe the difference between two texts' tokens, or return None if it is not small."""
    first, second = _differing_parts(first, second)
    if abs(len(first) - len(second)) > MAX_TOKENS:
        return None
    if len(first) > 4 * EDGE_TOKENS:  # A diff takes quadratic time if the words recur.
        if (edges := _without_middle(first, second)) is None:
            return None
        first, second = edges
    steps = SequenceMatcher(None, first, second, autojunk=False).get_opcodes()
    places = [(first[a:b], second[c:d]) for step, a, b, c, d in steps if step != "equal"]
    if len(places) > MAX_PLACES:
        return None
    places = [(old, new) for old, new in places if "".join(old) != "".join(new)]
    changes = [(old, new) for old, new in places if not _is_typo(old, new)]
    typos = [(old[0], new[0]) for old, new in places if _is_typo(old, new)]
    words = TYPO_WORDS * len(typos)
    words += sum(max(size_in_words(old), size_in_words(new)) for old, new in changes)
    if words > MAX_WORDS:
        return None
    return Edit(
        words,
        adds_words=any(not (old and new) for old, new in changes),
        replaces_words=any(old and new for old, new in changes),
        replaces_letters=any(len(a) == len(b) and sorted(a) != sorted(b) for a, b in typos),
    )


def _differing_parts(
    first: Sequence[str], second: Sequence[str]
) -> tuple[Sequence[str], Sequence[str]]:
    """Remove the common beginning and the common end of two sequences."""
    for _ in range(2):
        differences = compress(count(), map(ne, first, second, strict=False))
        length = next(differences, min(len(first), len(second)))
        first = first[length:][::-1]
        second = second[length:][::-1]
    return first, second


def _without_middle(
    first: Sequence[str], second: Sequence[str]
) -> tuple[Sequence[str], Sequence[str]] | None:
    """Remove most of the common middle of two sequences, or return None if their middles differ.

    Both differ at each end, which uses up the two places that a small edit may change.
    """
    middle = first[EDGE_TOKENS:-EDGE_TOKENS]
    for shift in sorted(range(-EDGE_TOKENS // 2, EDGE_TOKENS // 2 + 1), key=abs):
        start = EDGE_TOKENS + shift
        if second[start : start + len(middle)] == middle:
            end = start + len(middle)
            kept = 2 * EDGE_TOKENS
            return (
                [*first[:kept], *first[-EDGE_TOKENS:]],
                [*second[: start + EDGE_TOKENS], *second[end:]],
            )
    return None


def _is_typo(old: Sequence[str], new: Sequence[str]) -> bool:
    """Return whether one word has a wrong, extra or missing letter, or two swapped ones."""
    if len(old) != 1 or len(new) != 1:
        return False
    (first,), (second,) = old, new
    if max(len(first), len(second)) < MIN_TYPO_LETTERS or first[0] != second[0]:
        return False
    removed, added = _differing_parts(first, second)
    is_swap = len(removed) == 2 and removed == added[::-1]
    return is_swap or max(len(removed), len(added)) == 1
