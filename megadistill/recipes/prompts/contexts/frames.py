"""Finds the phrases with which a character opens and closes its replies."""

import re
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Self

from megadistill.recipes.checks.conversations.voice import USUAL_SHARE, catchphrases_of

_OPENING = re.compile(r"[^.!?,:\n]{1,40}[.!?,:]+\s+")
_CLOSING = re.compile(r"(?:,|(?<=[.!?]))\s+[^.!?,\n]{1,40}[.!?]*\Z")


@dataclass(frozen=True, slots=True)
class Frame:
    """The text before and after the content of a reply. Without an opening, both are empty."""

    opening: str = ""
    closing: str = ""

    @classmethod
    def of(cls, replies: Sequence[str]) -> Self:
        """Take the first and the last phrase, if most of the different replies share them."""
        distinct = list(dict.fromkeys(filter(None, replies)))
        if not catchphrases_of(distinct):
            return cls()
        needed = USUAL_SHARE * len(distinct)
        opening = _usual(map(_OPENING.match, distinct), needed)
        return cls(opening, _usual(map(_CLOSING.search, distinct), needed)) if opening else cls()

    def around(self, sentence: str) -> str:
        """Make a sentence into a reply of the character."""
        if self.closing.startswith(","):
            sentence = sentence.rstrip(".!?")
        if self.opening.rstrip().endswith(","):  # Any other first word could be a name.
            sentence = re.sub(r"\A(?:Your?|The|That|It)\b", lambda word: word[0].lower(), sentence)
        return f"{self.opening}{sentence}{self.closing}"


NO_FRAME = Frame()


def _usual(matches: Iterable[re.Match[str] | None], needed: float) -> str:
    counts = Counter(match[0] for match in matches if match)
    return next((phrase for phrase, count in counts.items() if count >= needed), "")
