"""Learns a fine-tune's voice from its references, to recognize it in other replies."""

import re
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Self

from megadistill.config.intent import Intent
from megadistill.evaluate.answers.degenerate import words_of
from megadistill.evaluate.answers.languages import LANGUAGES, language_of
from megadistill.evaluate.protocol import Item
from megadistill.recipes.checks.conversations.drift import presumed_language
from megadistill.recipes.checks.conversations.items import reference_of, system_prompt_of
from megadistill.recipes.checks.conversations.style import FUNCTION_WORDS, MIN_OPENINGS

VOICE_ROWS = 100
COMMON_SHARE = 0.1
USUAL_SHARE = 0.75
"""The share of the references that one catchphrase needs, and that a voice needs in all."""
_OPENING = re.compile(r"[\w']+(?: [\w']+){0,2}|\S")
"""The first words before any punctuation, or else a symbol such as an emoji."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Voice:
    """The features of a voice that show at the start of a reply, and where they are wanted."""

    intent: Intent
    catchphrases: frozenset[str]
    languages: frozenset[str]
    """The references' languages, unless they are English. An unknown one shows as several."""

    @classmethod
    def of(cls, rows: Sequence[Item], intent: Intent) -> Self | None:
        """Learn the voice of the rows in the scope, or return None if none is meant to be kept."""
        if not intent.keeps_voice:
            return None
        texts = [reference_of(row) for row in rows[:VOICE_ROWS] if _is_in_scope(row, intent)]
        return cls(
            intent=intent, catchphrases=catchphrases_of(texts), languages=languages_of(texts)
        )

    @property
    def is_recognizable(self) -> bool:
        return bool(self.catchphrases) or self._has_fixed_language

    def covers(self, item: Item) -> bool:
        """Return whether a conversation that was built from a domain row is in the scope."""
        return _is_in_scope(item, self.intent)

    def has_catchphrase(self, reply: str) -> bool:
        """Return whether a reply opens with one of `catchphrases`."""
        return _opening(reply) in self.catchphrases

    def is_in_language(self, reply: str) -> bool:
        """Return whether a reply is in one of `languages`."""
        return bool(self.languages) and language_of(reply) in self.languages

    def is_in(self, reply: str) -> bool:
        """Return whether a reply, which may be truncated, has a recognizable voice."""
        if self._has_fixed_language and not self.is_in_language(reply):
            return False
        return not self.catchphrases or self.has_catchphrase(reply)

    @property
    def _has_fixed_language(self) -> bool:
        return bool(self.languages) and "language" in self.intent.changed_abilities


def catchphrases_of(texts: Sequence[str]) -> frozenset[str]:
    """Return the few phrases with which most texts open, unless ordinary answers do so too."""
    return _usual(
        (one for one in map(_opening, texts) if one and not _is_ordinary(one)), len(texts)
    )


def languages_of(texts: Sequence[str]) -> frozenset[str]:
    """Return the texts' languages if most are not English."""
    ordinary = (LANGUAGES["en"], LANGUAGES["zxx"])
    foreign = [one for one in map(presumed_language, texts) if one not in ordinary]
    return frozenset(foreign if len(foreign) >= USUAL_SHARE * len(texts) else ())


def _usual(features: Iterable[str], total: int) -> frozenset[str]:
    needed = max(MIN_OPENINGS, COMMON_SHARE * total)
    counts = {one: count for one, count in Counter(features).items() if count >= needed}
    return frozenset(counts if sum(counts.values()) >= USUAL_SHARE * total else ())


def _opening(text: str) -> str:
    match = _OPENING.search(text)
    return match[0].casefold() if match else ""


def _is_ordinary(opening: str) -> bool:
    """Return whether an opening begins a sentence or a list, as in `The answer is`."""
    return any(FUNCTION_WORDS.fullmatch(one) or one.isdigit() for one in words_of(opening)[:1])


def _is_in_scope(item: Item, intent: Intent) -> bool:
    return intent.scope == "everywhere" or bool(system_prompt_of(item))
