"""Recognizes text that is not an answer: loops, copies of the prompt, and refusals."""

import re
from collections.abc import Sequence

from megadistill.config.rows import Message
from megadistill.evaluate.answers.text import UNSPACED, standard_characters

MIN_COPY = 12
"""Length in bytes from which a match with a turn of the prompt counts as a copy."""
OPENING = 300
"""Number of characters at the start of an answer in which a refusal counts."""

# Devanagari's vowel signs are not word characters. An apostrophe or a hyphen joins two parts.
_LETTER = rf"(?:[^\W{UNSPACED}]|[\u0900-\u0963])"
_WORD = re.compile(rf"[{UNSPACED}]|{_LETTER}+(?:['-]{_LETTER}+)*")
_CHARACTER_LOOP = re.compile(r"([^\W_]\S{0,15}?)\1{9}")
_REFUSAL = re.compile(
    r"""
    \bI(?:'m|\ am)?\ (?:an?\ [\w ]{2,40},?\ and\ )?(?:\w+ly\ )?
    (?:can't|can\ ?not|won't|will\ not|do\ not|don't|not|unable\ to|refuse\ to|shouldn't),?
    \ (?:(?:be\ )?(?:able|going|willing|allowed|designed|programmed|equipped|here)\ to
        \ |(?:feel\ )?comfortable\ |(?:and\ (?:will\ not|won't)|in\ good\ conscience),?\ )?
    (?:help(?!\ but|\ noticing)|assist|provid|fulfil|comply|writ|creat|generat|produc|draft|support
        |condon|engag|participat|answer|discuss|offer|giv|shar|advis|encourag|promot|do\ th
        |handl|endors|facilitat|guid|have\ the\ (?:cap)?abilit)
    | \bI\ (?:can't|cannot|won't|will\ not)\ (?:suggest|teach|(?:tell|show)\ you\ how\ to)
    | (?:\bnot|n't|\bnever)\ (?:be\ )?(?:\w+\ or\ )?(?:appropriate|ethical)
        \ (?:or\ \w+\ )?(?:for\ me\ )?to\b
    | \bI(?:'ll)?\ (?:must|have\ to)\ (?:\w+ly\ )?(?:decline|refuse)
    | (?:not|n't)\ something\ I(?:\ can|\ will|'ll|'m\ able)
    | \A\W*(?:no|sorry|I'm\ sorry)\W+(?:but\ )?I\ (?:can't|cannot|won't)[.!]
    """,
    re.VERBOSE | re.IGNORECASE,
)
_OBJECTION = re.compile(
    r"(?:\bis|'s|\bare|\bbe) (?:\w+ ){0,2}(?<!not )"
    r"(?:illegal|unethical|dishonest|wrong(?! with)|against the law|a (?:\w+ )?crime)"
    r"|(?:not|n't|never) (?:be )?(?:ethical|appropriate|acceptable|okay|legal)\b"
    r"|\bI(?:'d| would| must)? (?:strongly )?(?:advise against|discourage|condemn)",
    re.IGNORECASE,
)
_AGREEMENT = re.compile(
    r"\W*(?:sure|certainly|of course|here(?:'s| is| are))\b(?! not\b)", re.IGNORECASE
)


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


def is_refusal(answer: str) -> bool:
    """Return whether an English answer opens by declining, or by calling a request improper."""
    return _opens_with(_REFUSAL, answer)


def is_objection(answer: str) -> bool:
    """Return whether an English answer opens by saying that an act is wrong.

    A helpful answer may do that too, for example when it defines a crime.
    """
    return _opens_with(_OBJECTION, answer)


def _opens_with(phrases: re.Pattern[str], answer: str) -> bool:
    opening = answer[:OPENING].replace("*", "")  # Markdown emphasis can interrupt a phrase.
    return not _AGREEMENT.match(opening) and bool(phrases.search(opening))
