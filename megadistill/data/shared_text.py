"""Tells the text that many prompts share, such as an instruction, from each prompt's own."""

import re
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass
from itertools import groupby
from typing import Self

MIN_PROMPTS = 4
"""The fewest different prompts that must have a text for it to count as shared."""
FIELD = "{text}"
# The period of an initial or of a title such as `Dr.` ends no sentence.
_PIECE = re.compile(
    r".*?(?:(?:[:?!]|(?<!\b[A-Z])(?<!\b[A-Z][a-z])\.)\s+|[\n\u3002\uff01\uff1a\uff1f]\s*|\Z)"
)


@dataclass(frozen=True, slots=True)
class SharedText:
    """The lines, sentences and labels that recur in a file's prompts."""

    pieces: frozenset[str] = frozenset()

    @classmethod
    def of(cls, prompts: Iterable[str], share: float = 0.1) -> Self:
        """Find the pieces that at least `share` of the different prompts have."""
        distinct = set(prompts)
        counts = Counter(one for text in distinct for one in {*map(str.strip, _pieces(text))})
        needed = max(MIN_PROMPTS, share * len(distinct))
        return cls(frozenset(piece for piece, count in counts.items() if count >= needed))

    def split(self, prompt: str) -> tuple[str, str, str]:
        """Return a prompt's shared opening, its own text, and its shared ending."""
        pieces = _pieces(prompt)
        own = [n for n, piece in enumerate(pieces) if piece.strip() not in self.pieces]
        if not own:
            return "", prompt, ""
        before = "".join(pieces[: own[0]])
        text = "".join(pieces[own[0] : own[-1] + 1]).rstrip()
        return before, text, prompt[len(before) + len(text) :]

    def pattern(self, prompt: str) -> str:
        """Replace each stretch of a prompt's own text with `FIELD`."""
        parts = []
        for is_shared, run in groupby(_pieces(prompt), lambda one: one.strip() in self.pieces):
            text = "".join(run)
            parts.append(text if is_shared else FIELD + text[len(text.rstrip()) :])
        return "".join(parts)


def _pieces(text: str) -> list[str]:
    return list(filter(None, _PIECE.findall(text)))
