"""Overlap and style metrics that compare a refined answer with the raw answer."""

import re
from collections import Counter
from collections.abc import Sequence

Words = Sequence[str]

_UNSPACED = "".join(
    (
        "\u0e00-\u0eff\u1000-\u109f\u1780-\u17ff",  # Thai, Lao, Burmese, Khmer
        "\u3005-\u3007\u3040-\u30ff\u31f0-\u31ff\uff66-\uff9f",  # Japanese kana
        "\u3400-\u4dbf\u4e00-\u9fff\uf900-\ufaff\U00020000-\U0003ffff",  # Chinese characters
    )
)
"""Unicode ranges of the scripts that are written without spaces between words."""
_WORD = re.compile(rf"[{_UNSPACED}]|[^\W{_UNSPACED}]+")
STYLE = {
    "headings": re.compile(r"^#{1,6} ", re.MULTILINE),
    "list items": re.compile(r"^\s*(?:[-*+•]|\d+[.)])\s", re.MULTILINE),
    "bold": re.compile(r"\*\*[^*\n]+\*\*"),
}


def words_of(text: str) -> list[str]:
    """Split text into lowercase words. In scripts without spaces, each character is a word."""
    return _WORD.findall(text.lower())


def containment(new: Words, old: Words, n: int) -> float | None:
    """Return the fraction of the n-grams of `new` that also occur in `old`.

    N-grams are counted as multisets. Returns None if `new` has no n-grams.
    """
    new_grams = Counter(zip(*(new[k:] for k in range(n)), strict=False))
    old_grams = Counter(zip(*(old[k:] for k in range(n)), strict=False))
    total = sum(new_grams.values())
    return sum((new_grams & old_grams).values()) / total if total else None


def rouge_l(new: Words, old: Words) -> float:
    """Compute ROUGE-L, the F1 score of the longest common subsequence."""
    common = common_subsequence(new, old)
    return 2 * common / (len(new) + len(old)) if new or old else 1.0


def common_subsequence(first: Words, second: Words) -> int:
    """Return the length of the longest common subsequence (bit-parallel; Hyyrö 2004)."""
    match_masks: dict[str, int] = {}
    for position, word in enumerate(first):
        match_masks[word] = match_masks.get(word, 0) | 1 << position
    all_ones = (1 << len(first)) - 1
    row = all_ones
    for word in second:
        hits = row & match_masks.get(word, 0)
        row = ((row + hits) | (row - hits)) & all_ones
    return len(first) - row.bit_count()


def copy_rate(new: Words, old: Words) -> float:
    """Return the length of the longest shared run of words, divided by the length of `new`."""
    return common_run(old, new) / len(new) if new else 0.0


def common_run(text: Words, other: Words) -> int:
    """Return the length of the longest contiguous run of words that both texts share.

    Each word is mapped to one character so that linear-time substring search can be used. difflib
    takes quadratic time on repetitive model output.
    """
    characters: dict[str, str] = {}
    first, second = (
        "".join(characters.setdefault(word, chr(len(characters))) for word in words)
        for words in (text, other)
    )
    longest = 0
    for start in range(len(first)):
        while start + longest < len(first) and first[start : start + longest + 1] in second:
            longest += 1
    return longest


def style_of(text: str, num_tokens: int) -> dict[str, float]:
    """Count headings, list items and bold passages per 100 tokens."""
    return {
        name: 100 * len(pattern.findall(text)) / max(num_tokens, 1)
        for name, pattern in STYLE.items()
    }
