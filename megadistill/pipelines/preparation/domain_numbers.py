"""Tells the numbers that a question computes with from those that name its subject."""

import re
from collections import Counter, defaultdict
from collections.abc import Sequence
from itertools import permutations

from megadistill.evaluate.mixed_use.words import read_words

MIN_PAIRS = 10
MIN_AGREEMENT = 0.95
"""The number of comparable pairs of rows, and the share of them that a formula must order."""
_NUMBER = re.compile(r"(?:(?<![\w)])-)?\d+(?:,\d{3})*(?:\.\d+)?", re.ASCII)
_TOKEN = re.compile(r"[!-~]*\d[!-~]*")
"""A number with whatever is attached to it, such as `E-40`, `2.3.1` or `12+7`."""
_YEAR = re.compile(r"\W?(?:1\d|20)\d\d\D*")


def numbers_in(text: str) -> list[float]:
    """Return the values of a text's numbers in order."""
    return [float(number.replace(",", "")) for number in _NUMBER.findall(text)]


def wording_of(question: str) -> str:
    """Return a question with its numbers masked."""
    return _NUMBER.sub("0", question)


def has_quantity(question: str) -> bool:
    """Return whether a number stands by itself, unlike those in "error 400" and "E400"."""
    for token in _tokens(question):
        before = read_words(question[: token.start()] + re.split(r"\d", token[0])[0])
        if not before or before[-1].is_filler or re.search(r"[(+*^=]", token[0]):
            return True
    return False


def may_be_computed(question: str, answer: str) -> bool:
    """Return whether an answer has a new number, and its question has possible operands."""
    has_operands = len(_tokens(question)) > 1 or has_quantity(question)
    return has_operands and _result(question, answer) is not None


def computed_share(questions: Sequence[str], answers: Sequence[str]) -> float:
    """Return the share of the rows whose answers rise or fall with their questions' numbers.

    A sum, a product or a conversion does so among the rows of one wording. A value that is looked
    up does not.
    """
    groups = defaultdict(list)
    for question, answer in zip(questions, answers, strict=True):
        if (result := _result(question, answer)) is not None:
            groups[wording_of(question)].append((numbers_in(question), result))
    return sum(len(rows) for rows in groups.values() if _is_monotonic(rows)) / len(questions)


def _tokens(question: str) -> list[re.Match[str]]:
    return [token for token in _TOKEN.finditer(question) if not _YEAR.fullmatch(token[0])]


def _result(question: str, answer: str) -> float | None:
    given = numbers_in(question)
    return next((number for number in numbers_in(answer)[::-1] if number not in given), None)


def _is_monotonic(rows: Sequence[tuple[list[float], float]]) -> bool:
    """Return whether some way of changing the operands nearly always raises the result."""
    pairs: Counter[tuple[int, ...]] = Counter()
    rises: Counter[tuple[int, ...]] = Counter()
    for (before, old), (after, new) in permutations(rows, 2):
        change = tuple((b > a) - (b < a) for a, b in zip(before, after, strict=False))
        pairs[change] += 1
        rises[change] += new > old
    return any(
        count >= MIN_PAIRS and rises[change] >= MIN_AGREEMENT * count
        for change, count in pairs.items()
    )
