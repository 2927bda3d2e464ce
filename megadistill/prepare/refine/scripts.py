"""Finds the scripts, such as Latin, Thai or Hangul, in which a text is written."""

import re
import unicodedata
from collections import Counter

LATIN = "LATIN"
MIN_SHARE = 0.2
"""Share of a text's letters from which a script is one of its main scripts."""
_OTHER_WORD = re.compile(r"[^\s\x00-\u036f\u1e00-\u2bff]+[.?!]?")
_GREEK_SYMBOL = re.compile(r"[\u0370-\u03ff]{1,2}\W?")


def non_latin_text(text: str) -> str:
    """Return the words that are not in Latin letters, apart from symbols such as a Greek mu.

    The mark that ends a sentence is kept, because an encoder may read Korean poorly without it.
    """
    words = _OTHER_WORD.findall(unicodedata.normalize("NFKC", text))
    return " ".join(w for w in words if any(map(str.isalpha, w)) and not _GREEK_SYMBOL.fullmatch(w))


def main_scripts(text: str) -> set[str]:
    """Return the Unicode names of a text's main scripts."""
    letters = filter(str.isalpha, non_latin_text(text))
    counts = Counter(unicodedata.name(letter, "").partition(" ")[0] for letter in letters)
    counts[LATIN] = sum(map(str.isalpha, text)) - counts.total()
    return {name for name, count in counts.items() if count > MIN_SHARE * counts.total()}
