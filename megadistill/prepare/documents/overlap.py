"""Compares the numbers and the wording of an answer with those of its evidence.

An entailment model tends to accept any answer to a question that closely follows the evidence.
"""

import re
import unicodedata

from megadistill.evaluate.answers.text import UNSPACED, standard_characters
from megadistill.evaluate.answers.words import read_words, stems_of

_SYLLABIC = re.compile("[\u3040-\u30ff\u3400-\u9fff\uac00-\ud7af]")
"""Kana, Han and Hangul, in which two characters say about as much as four letters."""
_RUN = re.compile(rf"[{UNSPACED}]+|[^\s{UNSPACED}]+")
_GROUPED = re.compile(r"(?<![\d.,])[1-9]\d{0,2}([,.'\s])\d{3}(?:\1\d{3})*(?!\d)")
_NUMBER = re.compile(r"\d+(?:[.,]\d+)?")
_YES_OR_NO = re.compile(
    r"\A\W*(?:(?:ja|nein|nee|nej|oui|non|s[iíì]|sim|não|tak|nie|da|nu|evet|hay\u0131r|có|không|да"
    r"|нет|\u03bd\u03b1\u03b9|όχι|نعم|لا|हाँ|हां|नहीं|ใช่|ไม่ใช่|是的?|不是"
    r"|はい|いいえ|네|예|아니요)(?!\w)|[不没])",
    re.IGNORECASE,
)
"""The verdicts that no evidence spells out. English ones count as filler words."""


def overlap(question: str, answer: str, evidence: str) -> float:
    """Return the share of what an answer adds to its question that the evidence has.

    It counts character n-grams, so inflections and compounds match in any language.
    """
    added = _ngrams(_YES_OR_NO.sub("", answer)) - _ngrams(question)
    return len(added & _ngrams(evidence)) / len(added) if added else 1.0


def has_new_number(answer: str, source: str) -> bool:
    """Return whether an answer has a number in digits that the source lacks."""
    return not _numbers(answer) <= _numbers(source) | _spelled_numbers(source)


def _numbers(text: str) -> set[str]:
    """Return the numbers in digits, with one spelling for `1,200.50` and `1.200,5`."""
    text = _GROUPED.sub(lambda match: match[0].replace(match[1], ""), standard_characters(text))
    parts = (number.replace(",", ".").partition(".") for number in _NUMBER.findall(text))
    return {f"{whole.lstrip('0') or 0}.{rest.rstrip('0')}".rstrip(".") for whole, _, rest in parts}


def _spelled_numbers(text: str) -> set[str]:
    return set(filter(str.isdigit, stems_of(_NUMBER.sub(" ", standard_characters(text)))))


def _ngrams(text: str) -> set[str]:
    ngrams = _numbers(text) | _spelled_numbers(text)
    skipped = {w.text.casefold() for w in read_words(text) if w.is_filler or w.stem.isdigit()}
    letters = (
        c if c == "'" or unicodedata.category(c)[0] in "LM" else " "
        for c in standard_characters(text).casefold()
    )
    for run in {run.strip("'") for run in _RUN.findall("".join(letters))} - skipped - {""}:
        size = 2 if _SYLLABIC.match(run) else 4
        ngrams |= {run[start : start + size] for start in range(max(1, len(run) - size + 1))}
    return ngrams
