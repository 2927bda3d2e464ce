"""Learns the form of a domain's answers from its references, to recognize it out of place."""

import re
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Self

from megadistill.evaluate.answers.degenerate import words_of

MAX_LABEL_WORDS = 6
OPENING_WORDS = 5
"""A phrase of this length is unlikely to open an ordinary answer by chance."""
OPENING_TOKENS = 10
COMMON_SHARE = 0.05
"""The share of the references from which a feature belongs to their style."""
MIN_OPENINGS = 3
FUNCTION_WORDS = re.compile(
    r"(?:a|an|the|i|you|your|my|it|its|we|they|he|she|this|that|these|there|here|is|are|was|be|do"
    r"|can|will|have|has|of|to|in|on|at|by|for|from|with|as|and|or|but|if|not|no|yes|sure|what"
    r"|when|how)(?:'\w+)?"
)
_FENCE = re.compile(r"\A```\w*\s*|\s*```\Z")
_TOKEN = re.compile(r"\w+(?:'\w+)?|\S")
_MARKUP = frozenset("{[<:=|\\@$")

Opening = tuple[str, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class _LabelForm:
    """The format of short answers, such as `card_arrival`, `Very positive`, `B` or `42.5`."""

    max_words: int
    symbols: frozenset[str]
    ends: frozenset[str]
    """The pairs of character classes with which a label starts and ends."""

    @classmethod
    def of(cls, labels: Sequence[str]) -> Self:
        ends = Counter(map(_ends, labels))
        return cls(
            max_words=max(len(words_of(label)) for label in labels) + 1,
            symbols=_symbols("".join(labels)),
            ends=frozenset(end for end, n in ends.items() if n >= COMMON_SHARE * len(labels)),
        )

    def matches(self, text: str) -> bool:
        is_short = len(words_of(text)) <= self.max_words
        return is_short and _symbols(text) <= self.symbols and _ends(text) in self.ends


@dataclass(frozen=True, slots=True)
class DomainStyle:
    """The features that set a domain's answers apart from ordinary ones."""

    references: tuple[str, ...]
    labels: _LabelForm | None
    openings: frozenset[Opening]

    @classmethod
    def of(cls, references: Iterable[str]) -> Self:
        """Learn the style of references that have no thoughts."""
        texts = tuple(filter(None, map(_unfenced, references)))
        short = [text for text in texts if len(words_of(text)) <= MAX_LABEL_WORDS]
        labels = _LabelForm.of(short) if 3 * len(short) > len(texts) else None
        return cls(texts, labels, _openings(texts))

    @property
    def is_recognizable(self) -> bool:
        """Whether most references would be recognized if they were new. Free prose is not."""
        counts = Counter(self.references)
        recognized = sum(n for text, n in counts.items() if n > 1 or self._has_form(text))
        return 2 * recognized > len(self.references)

    def matches(self, answer: str) -> bool:
        """Return whether an answer, which may be truncated, looks like one of the domain's."""
        text = _unfenced(answer)
        if not text:
            return False
        first_line = text.splitlines()[0].strip()
        return self._has_form(text) or any(is_repeat(first_line, one) for one in self.references)

    def _has_form(self, text: str) -> bool:
        is_label = self.labels is not None and self.labels.matches(text)
        return is_label or not self.openings.isdisjoint(_prefixes(text))


def is_repeat(answer: str, earlier: str) -> bool:
    """Return whether an answer is an earlier text, or a long beginning of it."""
    words = words_of(answer)
    others = words_of(earlier[: 2 * len(answer) + 100])
    complete = words[:-1]  # A length limit may have cut the last word.
    is_beginning = len(complete) > MAX_LABEL_WORDS and complete == others[: len(complete)]
    return bool(words) and (words == others or is_beginning)


def _unfenced(text: str) -> str:
    return _FENCE.sub("", text.strip())


def _symbols(text: str) -> frozenset[str]:
    return frozenset(character for character in text if not character.isalnum())


def _ends(text: str) -> str:
    def kind(character: str) -> str:
        if character.isalpha():
            return "A" if character.isupper() else "a"
        return "0" if character.isdigit() else character

    return kind(text[0]) + kind(text[-1])


def _prefixes(text: str) -> list[Opening]:
    """List a text's first tokens, at each length. All numbers are equal, and so are `[` and `{`."""
    tokens = _TOKEN.findall(re.sub(r"\d+", "0", text[:200]).replace("[", "{"))[:OPENING_TOKENS]
    return [tuple(tokens[: length + 1]) for length in range(len(tokens))]


def _openings(texts: Sequence[str]) -> frozenset[Opening]:
    """Find the frequent openings that an ordinary answer would not have."""
    counts = Counter(prefix for text in texts for prefix in _prefixes(text))
    needed = max(MIN_OPENINGS, COMMON_SHARE * len(texts))
    openings = {one for one, count in counts.items() if count >= needed and _is_distinctive(one)}
    # A short phrase, such as "Dear customer,", counts only if most references start with it.
    usual = max((one for one, n in counts.items() if 2 * n > len(texts)), key=len, default=())
    if any(word.isalpha() and not FUNCTION_WORDS.fullmatch(word.lower()) for word in usual):
        openings.add(usual)
    return frozenset(openings)


def _is_distinctive(opening: Opening) -> bool:
    first = opening[0]
    is_keyword = (first.isupper() and len(first) > 2 and first.isalpha()) or (
        first.islower() and not FUNCTION_WORDS.fullmatch(first)
    )
    is_long = len(words_of(" ".join(opening))) >= OPENING_WORDS
    return is_keyword or is_long or not _MARKUP.isdisjoint(opening)
