"""Splits prose into sentences.

A doubtful period does not end a sentence: two sentences that stay together still hold their facts,
but half of one does not.
"""

import re
from collections.abc import Iterator
from itertools import pairwise

import py3langid
import sentencex

from megadistill.evaluate.answers.text import FULL_STOPS

MIN_SENTENCE_BYTES = 20
"""A shorter sentence is joined to the next one."""
ORDINAL_LANGUAGES = re.compile("bs|cs|da|de|et|fi|hr|hu|is|lb|lv|nb|nn|no|pl|sk|sl|sr|tr")
"""The languages that write ordinal numbers with a period."""

_CLOSERS = r"[\"'\u201d\u2019\u00bb\u300d)*_]*(?:\[\^?[\w ]{1,16}\])*"
_OTHER_STOPS = rf"{FULL_STOPS}\uff01\uff1f\u061f"
_CANDIDATE = re.compile(
    rf"(?<!\.)[.!?]{_CLOSERS}\s+|[{_OTHER_STOPS}](?:[\u300d\u201d]|\*\*(?=\s))?\s*"
    r"|\n(?=\**[^\W\d_][\w ]{0,30}(?:\**:\** |\uff1a)|[QA]\. |\*\*.*[?\uff1f]\*\*)"
)
"""A stop, or the line break before a `Name: value` line or an FAQ's entry."""
_FINISHED = re.compile(rf"[.!?{_OTHER_STOPS}]{_CLOSERS}\s*\Z")
_QUESTION = re.compile(r"[?\uff1f\u061f][*_\s]*\Z|\A\W*(?:Q|Question|问) ?\d*\**[:\uff1a]")
_ABBREVIATION = re.compile(
    r"[^\W\d_\u0900-\uffff]|(?:[B-DF-HJ-NP-TV-XZ]|[b-df-hj-np-tv-xz]{2})[b-df-hj-np-tv-xz]+"
    r"|[A-Z][a-z]|(?i:app?rox|[ie][nx][ck]l|esp|resp|max|env|gem|им|пос|просп)"
)
"""Abbreviations that sentencex misses: initials, words without a vowel, and some from manuals."""
_BEFORE_NUMBER = re.compile(r"[^\W\d_]{1,6}\.\s+[-+~#(§$€£¥]?(?:[A-Z]{1,3}[- ]?)?\d")


def sentences_of(text: str) -> list[str]:
    """Split a paragraph into sentences whose concatenation is the text."""
    sentences: list[str] = []
    for start, end in pairwise(dict.fromkeys([0, *_ends(text), len(text)])):
        part = text[start:end]
        is_short = sentences and len(sentences[-1].strip().encode()) < MIN_SENTENCE_BYTES
        if is_short and not is_question(sentences[-1]) and not is_question(part):
            sentences[-1] += part
        else:
            sentences.append(part)
    return sentences


def is_finished(text: str) -> bool:
    """Return whether a text ends like a sentence."""
    return bool(_FINISHED.search(text[-80:]))


def is_question(text: str) -> bool:
    """Return whether a sentence ends with a question mark, or is labeled as a question."""
    return bool(_QUESTION.search(text))


def _ends(text: str) -> Iterator[int]:
    language = ""
    for match in _CANDIDATE.finditer(text):
        after = text[match.start() : match.end() + 40]
        if match[0][0].isascii() and _is_lowercase(text[match.end() : match.end() + 1]):
            continue
        if re.match(r"\.\s", after):
            language = language or py3langid.classify(text[:1000])[0]
            if _is_abbreviated(text[max(0, match.start() - 40) : match.start()], after, language):
                continue
        yield match.end()


def _is_lowercase(letter: str) -> bool:
    return letter != letter.title()  # Georgian is `islower`, but opens no sentence with a capital.


def _is_abbreviated(before: str, after: str, language: str) -> bool:
    """Return whether the period that opens `after` belongs to the last word of `before`."""
    word = re.split(r"[^\w°'\u2019]", before)[-1]
    if word.isdigit():
        is_ordinal = len(word) <= 3 and bool(ORDINAL_LANGUAGES.fullmatch(language))
        return is_ordinal or before.rpartition("\n")[2].strip("* ") == word[:2]
    if len(word) == 1 and re.search(r"\d [A-Za-z]\Z", before):  # It is a unit, as in "230 V."
        return False
    if _ABBREVIATION.fullmatch(word) or _BEFORE_NUMBER.match(word + after):
        return True
    # sentencex never splits inside quotes or brackets, however long, so it does not see them.
    before, after = (re.sub(r"[^\w.,]+", " ", side) for side in (before, after))
    spans = sentencex.get_sentence_boundaries(language, before + after)
    return word.isalpha() and not any(0 < span["end_index"] - len(before) <= 2 for span in spans)
