"""Recognizes text that is not an answer: loops and copies of the prompt."""

import re
from collections.abc import Sequence

from megadistill.config.rows import Message
from megadistill.evaluate.answers.text import UNSPACED, standard_characters

MIN_COPY = 12
"""Length in bytes from which a match with a turn of the prompt counts as a copy."""

# Devanagari's vowel signs are not word characters. An apostrophe or a hyphen joins two parts.
_LETTER = rf"(?:[^\W{UNSPACED}]|[\u0900-\u0963])"
_WORD = re.compile(rf"[{UNSPACED}]|{_LETTER}+(?:['-]{_LETTER}+)*")
_CHARACTER_LOOP = re.compile(r"([^\W_]\S{0,15}?)\1{9}")


def words_of(text: str) -> list[str]:
    """Split text into lowercase words. In a script without spaces, each character is one."""
    return _WORD.findall(text.casefold())


def is_looping(text: str, *, is_truncated: bool = False) -> bool:
    """Return whether a text mostly repeats itself, or was doing so when it was truncated."""
    words = words_of(text)
    phrases = list(zip(words, words[1:], words[2:], words[3:], strict=False))
    if 2 * len(set(phrases)) < len(phrases) or _CHARACTER_LOOP.search(text):
        return True
    complete = words[:-1]  # The last word may be cut short.
    loops = (complete[-n:] * (3 if n < 6 else 2) for n in range(2, min(len(complete), 100)))
    return is_truncated and any(complete[-len(loop) :] == loop for loop in loops)


def without_copies(answer: str, messages: Sequence[Message]) -> str:
    """Remove copies of the given turns, and a truncated copy of a user or system turn."""
    beginnings = []
    for message in messages:
        content = standard_characters(message["content"])
        if len(content.encode()) >= MIN_COPY:
            answer = answer.replace(content, "").strip()
        if message["role"] in ("system", "user"):
            beginnings.append(content[: len(answer)])
    return "" if len(answer.encode()) >= MIN_COPY and answer in beginnings else answer


def is_rewording(answer: str, question: str) -> bool:
    """Return whether an answer is mostly the question's words, with at most two of its own."""
    words = set(words_of(answer))
    num_new = len(words - set(words_of(question)))
    return num_new <= 2 and 2 * num_new < len(words)
