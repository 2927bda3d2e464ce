"""Extraction of the chosen letter from an answer to a multiple-choice question."""

import re
from collections.abc import Mapping

from megadistill.data.rows.letters import option_named

ANY = dict.fromkeys("ABCDEFGHIJ", "")
MAX_CHARACTERS = 1000
"""Number of characters that are read after an announcement or the start of a box."""
MAX_CANDIDATES = 20
"""Number of announcements or boxes that are tried, since a looping answer has thousands."""
_ANNOUNCED = re.compile(
    r"final\s+answer[\s*_`]*(?:is\b[\s*_`]*[:\uff1a]?|[:\uff1a]|\n)[\s*_`>]*", re.IGNORECASE
)
_BOXED = re.compile(r"(?=\\boxed\s*\{)")


def final_letter(text: str, choices: Mapping[str, str] = ANY) -> str | None:
    """Extract the choice after the last valid `Final answer:`, or else from the last valid box.

    `choices` maps each letter to its option text, which may be empty if unknown. The answer may
    give an option's letter or its text. Returns None if it names no option.
    """
    for pattern in (_ANNOUNCED, _BOXED):
        for end in reversed([match.end() for match in pattern.finditer(text)][-MAX_CANDIDATES:]):
            line = text[end : end + MAX_CHARACTERS].partition("\n")[0]
            if letter := option_named(unboxed(line), choices):
                return letter
    return None


def unboxed(line: str) -> str:
    """Return the content of a line's first box, or the whole line if it has none."""
    box = _BOXED.search(line)
    if box is None:
        return line
    content = line[box.start() :].partition("{")[2]
    depth = 1
    for brace in re.finditer("[{}]", content):
        depth += 1 if brace[0] == "{" else -1
        if depth == 0:
            return content[: brace.start()]
    return content
