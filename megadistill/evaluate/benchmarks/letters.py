"""Extraction of the chosen letter from an answer to a multiple-choice question."""

import re
from collections.abc import Mapping

ANY = dict.fromkeys("ABCDEFGHIJ", "")
_ANNOUNCED = re.compile(
    r"final\s+answer[\s*_`]*(?:is\b[\s*_`]*[:\uff1a]?|[:\uff1a]|\n)[\s*_`>]*", re.IGNORECASE
)
_BOXED = re.compile(r"\\boxed\s*\{")
_LEAD_IN = re.compile(
    r"(?:(?:I (?:think|believe|choose|pick)"
    r"|it|that|the|correct|best|answer|option|choice|is|would be)"
    r"\b[\s:]*)+",
    re.IGNORECASE,
)
_MACRO = re.compile(r"\\[a-zA-Z]+\s*")
_LETTER = re.compile(r"(?P<open>[\s\W_]*)(?P<letter>[A-J])(?![\w'\u2019])(?P<rest>.*)")
_ANOTHER = re.compile(r"[\s)\]]*(?:[,/&]|(?i:or|and)\b)\s*[(\[]?[A-J](?![\w'\u2019])")
"""Matches a second option: `B or C` is not a choice, but `B, a beta blocker` is."""
_CLOSED = re.compile(r"\s*[\])}$*_`\"]")


def final_letter(text: str, choices: Mapping[str, str] = ANY) -> str | None:
    """Extract the letter after the last valid `Final answer:`, or else from the last valid box.

    `choices` maps each letter to its option text, which may be empty if unknown. The first letter
    of a word does not count, and neither do "A" and "I" when words follow. Returns None if no
    letter is found.
    """
    for pattern in (_ANNOUNCED, _BOXED):
        for end in reversed([match.end() for match in pattern.finditer(text)]):
            if letter := _letter_of(text[end:].partition("\n")[0], choices):
                return letter
    return None


def _letter_of(text: str, choices: Mapping[str, str]) -> str | None:
    plain = _MACRO.sub(" ", text.partition("\\boxed")[2] or text).strip()
    plain = plain.removeprefix("{").strip()
    lead_in = _LEAD_IN.match(plain)
    match = _LETTER.match(plain[lead_in.end() :] if lead_in else plain)
    if match is None or match["letter"] not in choices:
        return None
    letter = match["letter"]
    rest = match["rest"]
    is_delimited = _CLOSED.match(rest) and not _ANOTHER.match(rest)
    return letter if is_delimited or _may_follow(rest, letter, choices[letter]) else None


def _may_follow(rest: str, letter: str, option: str) -> bool:
    """Check that the text after a letter is consistent with the letter being the choice."""
    if _ANOTHER.match(rest):
        return False
    words = rest.lstrip(" .").rstrip(" .}*$").casefold()
    is_option = bool(option) and words != "" and option.casefold().startswith(words[:12])
    if is_option or not words:
        return True
    if rest.startswith("."):  # `E. coli`, `C. Left hemisection`
        return not option or not rest.lstrip(" .")[0].islower()
    return not (rest[0].isspace() and words[0].isalnum() and letter in "AI")
