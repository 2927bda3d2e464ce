"""Recognizes translations, and scores them with sacreBLEU's chrF."""

import re
import unicodedata
from collections import Counter
from collections.abc import Sequence

from megadistill.evaluate.answers.languages import language_of
from megadistill.evaluate.answers.text import token_f1, tokenize

MIN_SHARE = 0.75
"""Share of the rows that must look translated. The language of a short text is uncertain."""
MAX_IDENTIFIED = 100
MAX_OVERLAP = 0.4
MAX_LENGTH_RATIO = 4
"""Limit on the ratio of a translation's bytes to its source's."""
_REQUEST = re.compile(
    r"(?:^|[.:] |please |you )(?:translate|translation\b.{0,40}:|\u00fcbersetze|tradu[iczs]|vertaal"
    r"|\u043f\u0435\u0440\u0435\u0432\u0435\u0434\u0438)"  # Russian
    r"|\u7ffb[\u8bd1\u8b6f\u8a33]|\ubc88\uc5ed",  # Chinese, Japanese, Korean
    re.IGNORECASE | re.MULTILINE,
)


def chrf(answer: str, reference: str) -> float:
    """Compute the sentence-level chrF with sacreBLEU's defaults, from 0 to 1."""
    from sacrebleu.metrics.chrf import CHRF  # noqa: PLC0415 - it loads slowly

    actual, expected = (unicodedata.normalize("NFC", text) for text in (answer, reference))
    return float(CHRF().sentence_score(actual, [expected]).score) / 100


def is_requested(text: str, prompt: str) -> bool:
    """Return whether a prompt asks for a translation, and a text is short enough to be one."""
    return bool(_REQUEST.search(prompt)) and _fits(text, prompt)


def are_translations(texts: Sequence[str], prompts: Sequence[str]) -> bool:
    """Return whether texts are about as long as their prompts, but in another language."""
    rows = list(zip(texts, prompts, strict=True))[:: 1 + len(texts) // MAX_IDENTIFIED]
    needed = MIN_SHARE * len(rows)
    rows = [
        (text, prompt)
        for text, prompt in rows
        if _fits(text, prompt)
        and _fits(prompt, text)
        and sum(not word.isdigit() for word in tokenize(prompt)) > 2
        and token_f1(text, prompt) <= MAX_OVERLAP
    ]
    if len(rows) < needed:
        return False
    pairs = [set(map(language_of, row)) - {"no language"} for row in rows]
    # One side may be in many languages, or in one that is not identified.
    counts = Counter(language for pair in pairs if len(pair) == 2 for language in pair)
    return max(counts.values(), default=0) >= needed


def _fits(text: str, other: str) -> bool:
    size, limit = (len(one.encode(errors="replace")) for one in (text, other))
    return size <= MAX_LENGTH_RATIO * limit
