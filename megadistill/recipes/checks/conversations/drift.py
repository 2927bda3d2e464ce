"""Recognizes a reply to an English request that drifts into another language."""

import re
from collections.abc import Iterable

from megadistill.evaluate.answers.degenerate import words_of
from megadistill.evaluate.answers.languages import LANGUAGES, language_of
from megadistill.recipes.checks.conversations.style import FUNCTION_WORDS

MIN_WORDS = 3
"""The language of a shorter sentence cannot be identified."""
FOREIGN_SHARE = 1 / 3
"""The share of a reply's words from which it has drifted. Fewer may be a name or a quotation."""
_ALSO_FOREIGN = {"a", "an", "as", "do", "has", "he", "i", "in", "is", "no", "on", "was", "will"}
"""English function words that are common in other languages too."""


def has_drifted(reply: str, user_turns: Iterable[str]) -> bool:
    """Return whether much of a reply is neither in English nor in a language that the user used."""
    allowed = {LANGUAGES["en"], LANGUAGES["zxx"], *map(presumed_language, user_turns)}
    sentences = re.split(r"(?<=[.!?])\s+|\n", reply)
    foreign = sum(len(words_of(one)) for one in sentences if presumed_language(one) not in allowed)
    return foreign > FOREIGN_SHARE * len(words_of(reply))


def presumed_language(text: str) -> str:
    """Identify a language, presuming English, because the identifier often errs on short texts."""
    words = words_of(text)
    is_english = any(map(FUNCTION_WORDS.fullmatch, set(words) - _ALSO_FOREIGN))
    return LANGUAGES["en"] if is_english or len(words) < MIN_WORDS else language_of(text)
