"""Rejects generated answers that are empty, mention the task, or change the final answer."""

import re
import string
from collections.abc import Sequence
from dataclasses import dataclass

from megadistill.data.rows.letters import SPECIES

_NUMBER = re.compile(r"-?\d+(?:\.\d+)?")
_AMOUNT = re.compile(r"-?\d[\d,]*(?:\.\d+)?")
_CLOSING = r"[.\s*`]*"
_FINAL = (
    re.compile(r"####[ \t]*(.+)"),
    re.compile(r"(?:final answer(?: is)?|the answer is)[*_\s]*[:\-]?[*_\s]*(.+)", re.IGNORECASE),
)
_LETTER = re.compile(rf"\(?([A-Ja-j])(?:[).:]|{_CLOSING}$)")
_INPUT_TAG = re.compile(r"</?answer_[ab]>")
_INPUT_NAME = re.compile(r"\b[Aa]nswer [AB]\b")
_OPTIONS = re.compile(r'\bA([.):\]*"\u3001]| -).+\bB\1', re.DOTALL | re.ASCII)
"""The letters A and B with the same mark after each, as in `A) Oslo B) Lima`."""
APOSTROPHE = "\u2019"


@dataclass(frozen=True, slots=True, kw_only=True)
class RewriteRules:
    """Banned phrases and openings, and whether the final answer must be preserved."""

    phrases: Sequence[str]
    openings: Sequence[str]
    check_final_answer: bool


def rejection_reason(text: str, answer: str, rules: RewriteRules) -> str | None:
    """Return the reason why `text` cannot replace `answer`, or None if it can."""
    lowered = text.lower().replace(APOSTROPHE, "'")
    if not text.strip():
        return "empty"
    if any(phrase.lower() in lowered for phrase in rules.phrases):
        return "mentions_task"
    if any(lowered.lstrip().startswith(opening.lower()) for opening in rules.openings):
        return "mentions_task"
    if rules.check_final_answer and not same_final_answer(text, answer):
        return "other_final_answer"
    return None


def names_an_input(fused: str, row: str) -> bool:
    """Return whether a fused answer refers to the two answers that the fusion prompt showed.

    A weak judge accepts "Answer A is correct". If the `row` lists options A and B, however, that
    sentence may be a real answer.
    """
    has_tag = _INPUT_TAG.search(fused) and not _INPUT_TAG.search(row)
    has_name = _INPUT_NAME.search(fused) and not (_OPTIONS.search(row) or _INPUT_NAME.search(row))
    return bool(has_tag or has_name)


def same_final_answer(text: str, answer: str) -> bool:
    """Return whether `text` has the same final answer as `answer`, or `answer` marks none."""
    expected = final_answer(answer)
    if expected is None:
        return True
    actual = final_answer(text)
    if actual is None and _NUMBER.fullmatch(expected):
        numbers = _AMOUNT.findall(text)
        actual = _normalize(numbers[-1]) if numbers else None
    return actual == expected


def final_answer(text: str) -> str | None:
    r"""Extract and normalize the last marked answer (`\boxed{}`, `####` or `Final answer:`)."""
    if (boxed := _last_boxed(text)) is not None:
        return _normalize(boxed)
    for pattern in _FINAL:
        if matches := pattern.findall(text):
            return _normalize(matches[-1])
    return None


def _last_boxed(text: str) -> str | None:
    r"""Return the content of the last `\boxed{...}`, which may contain nested braces."""
    start = text.rfind("\\boxed{")
    if start < 0:
        return None
    begin = start + len("\\boxed{")
    depth = 1
    for position in range(begin, len(text)):
        depth += {"{": 1, "}": -1}.get(text[position], 0)
        if depth == 0:
            return text[begin:position]
    return None


def _normalize(text: str) -> str:
    """Reduce an answer to a plain number, an option letter, or lowercase text."""
    bare = text.strip().strip(string.whitespace + "$*`_.").replace("\\$", "").strip()
    if (amount := _AMOUNT.match(bare)) and not re.search(r"\d", bare[amount.end() :]):
        number = amount[0].replace(",", "")
        return f"{float(number):.12g}" if _NUMBER.fullmatch(number) else number
    if (letter := _LETTER.match(bare)) and not SPECIES.match(bare):
        return letter[1].upper()
    return " ".join(bare.lower().split())
