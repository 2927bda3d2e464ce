"""The kinds of fact that a reference can hold, and whether a free-form answer states one."""

import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import pairwise

from megadistill.evaluate.answers.options import chosen_option
from megadistill.evaluate.answers.words import Word, read_words, stems_of

Phrase = tuple[str, ...]
Stems = frozenset[str]
LEAD_WORDS = 3
MAX_NEW_NAMES = 15
"""An answer with more names and numbers of its own is listing or inventing them."""
MAX_ITEM_WORDS = 3
FRAME_SHARE = 0.3
FRAME_PAIRS = 3
"""Two sentences are worded alike if they have this share and number of word pairs in common."""
MIN_VARIANTS = 2
"""A single sentence that is worded like the fact's often adds another fact."""
_POLAR = re.compile(r"\b(yes|no)\b(?! (?!(?:or|and|because|it|s?he|they)\b)\w|-\w)", re.IGNORECASE)
_LIST_GAP = re.compile(r"[,;/\n\u3001]")


@dataclass(frozen=True, slots=True, kw_only=True)
class Labels:
    """Members of a closed set. An answer must name these, and none of the others."""

    expected: frozenset[Phrase]
    choices: frozenset[Phrase]
    incidental: frozenset[Phrase] = frozenset()
    """Other labels that an answer may use as ordinary words, as the question does."""

    def is_stated(self, answer: str) -> bool:
        """Return whether an answer asserts exactly the expected labels."""
        words = read_words(answer)
        if any(word.text.isdigit() and (word.stem,) in self.choices for word in words):
            words = [word for word in words if word.text.lower() != "one"]  # As in "a good one"
        named = set(named_labels(words, self.choices | self.expected))
        # "No" is a label only where it stands alone.
        named -= {(one,) for one in {"yes", "no"} - polarities(answer)}
        return named - self.incidental == self.expected


@dataclass(frozen=True, slots=True, kw_only=True)
class Option:
    """The right option of a multiple-choice question."""

    letter: str
    options: dict[str, str]

    def is_stated(self, answer: str) -> bool:
        """Return whether an answer chooses the option, by its text or by its letter."""
        letters = {stems_of(text): letter for letter, text in self.options.items()}
        words = read_words(answer)
        named = {letters[one] for one in named_labels(words, frozenset(letters))}
        marked = re.findall(r"\b(?:[B-HJ]\b|[AI]\b(?!'| (?!is\b|or\b|and\b)\w))", answer)
        named |= {one.text for one in words if one.text in marked and not one.is_negated}
        named &= self.options.keys()
        if len(named) > 1 and "answer" in answer.casefold() and " or " not in answer:
            return chosen_option(answer, self.options) == self.letter
        return named == {self.letter}


@dataclass(frozen=True, slots=True, kw_only=True)
class Statement:
    """The information that a short answer or a sentence adds to its question."""

    terms: Stems
    share: float
    """The share of the terms that an answer needs. It needs every number."""
    negated: Stems
    """The terms that the reference itself negates."""
    known: Stems
    """All words of the question and the reference."""
    rivals: frozenset[Stems]
    """The values that other rows have in the same place of their sentences."""
    polarity: str | None
    """The "yes" or "no" with which the reference starts."""

    def is_stated(self, answer: str) -> bool:
        """Return whether an answer has the terms, and neither denies them nor offers others."""
        words = read_words(answer)
        asserted = {one.stem for one in words if not one.is_negated}
        denied = {one.stem for one in words if one.is_negated}
        missing = self.terms - (asserted - self.negated) - (denied & self.negated)
        if len(self.terms - missing) < self.share * len(self.terms):
            return False
        if any(stem[-1].isdigit() or stem in denied for stem in missing):
            return False
        if self.polarity and polarities(answer) - {self.polarity}:
            return False
        names = {one.stem for one in words if one.is_name and not one.is_filler}
        if len(names - self.known) > MAX_NEW_NAMES:
            return False
        has_rival = any(rival <= asserted and not rival <= self.known for rival in self.rivals)
        hedges = (self._is_one_of_several, self._is_restated, self._has_variants)
        return not (has_rival or any(applies(words) for applies in hedges))

    def _has_variants(self, words: Sequence[Word]) -> bool:
        """Recognize a sentence with the fact that recurs with other values in its place."""
        if all(stem[-1].isdigit() for stem in self.terms):  # The steps of a calculation look alike.
            return False
        sentences = {(_asserted(one), _frame(one)) for one in _sentences(words)}
        guesses = [(stems, frame) for stems, frame in sentences if stems - self.known]
        for stems, frame in sentences:
            if stated := stems & self.terms:
                needed = max(FRAME_PAIRS, FRAME_SHARE * len(frame))
                others = (pairs for guess, pairs in guesses if not stated <= guess)
                if sum(len(frame & pairs) >= needed for pairs in others) >= MIN_VARIANTS:
                    return True
        return False

    def _is_restated(self, words: Sequence[Word]) -> bool:
        """Recognize "It is in Paris. It is in Rome.", where one phrase leads to two values."""
        leads = [
            ((*(one.stem for one in words[n - LEAD_WORDS : n]), *_shape(word)), word)
            for n, word in enumerate(words)
            if n >= LEAD_WORDS and not word.is_filler and not word.is_negated
        ]
        right = {lead for lead, word in leads if word.stem in self.terms}
        return any(lead in right and word.stem not in self.known for lead, word in leads)

    def _is_one_of_several(self, words: Sequence[Word]) -> bool:
        """Recognize "Paris or Rome" and "Paris, Rome, Oslo, Bern", but not "Paris, France"."""
        items = _list_items(words)
        for index, (_, item) in enumerate(items):
            others: list[str] = []
            stems = {one.stem for one in item}
            is_bare = _is_short(item) and stems <= self.known and bool(stems & self.terms)
            if is_bare or item[-1].stem in self.terms:
                others += self._guesses(items[index + 1 :], item[-1], 0)
            if is_bare or item[0].stem in self.terms:
                before = [(items[n + 1][0], items[n][1]) for n in reversed(range(index))]
                others += self._guesses(before, item[0], -1)
            if "or" in others or len(others) >= (2 if "and" in others else 3):
                return True
        return False

    def _guesses(
        self, items: Sequence[tuple[str, list[Word]]], term: Word, side: int
    ) -> Iterator[str]:
        """Yield the link to each neighboring list item that looks like the term, but is new."""
        for link, item in items:
            word = item[side]
            is_alike = _shape(word) == _shape(term) or not word.gap or not term.gap
            is_short = _is_short(item)
            # "Indian Ocean" is new beside "Pacific Ocean".
            alike = [one for one in item if _shape(one) == _shape(word)] if is_short else [word]
            is_known = all(one.stem in self.known for one in alike)
            if link == "." or is_known or word.is_negated or not is_alike:
                return
            if is_short or word.is_name or side:
                yield link
            if not is_short:
                return


Fact = Labels | Option | Statement


def polarities(text: str) -> set[str]:
    """Return which of "yes" and "no" a text gives as an answer."""
    return {one.lower() for one in _POLAR.findall(text)}


def named_labels(words: Sequence[Word], labels: frozenset[Phrase]) -> Iterator[Phrase]:
    """Yield the labels that a text asserts. "Very good" does not also name "good"."""
    stems = tuple(word.stem for word in words)
    lengths = sorted({len(label) for label in labels if label}, reverse=True)
    start = 0
    while start < len(stems):
        label = next((one for n in lengths if (one := stems[start : start + n]) in labels), ())
        if label and not words[start].is_negated:
            yield label
        start += len(label) or 1


def _sentences(words: Sequence[Word]) -> list[Sequence[Word]]:
    starts = [n for n, word in enumerate(words) if n and re.search(r"[.!?;\n]", word.gap)]
    return [words[start:end] for start, end in pairwise([0, *starts, len(words)])]


def _asserted(sentence: Sequence[Word]) -> Stems:
    return frozenset(one.stem for one in sentence if not (one.is_filler or one.is_negated))


def _frame(sentence: Sequence[Word]) -> frozenset[Phrase]:
    """Return the pairs of adjacent words, with all names made equal."""
    stems = ("" if one.text[0].isupper() else one.stem for one in sentence)
    return frozenset(pair for pair in pairwise(stems) if any(pair))


def _is_short(item: Sequence[Word]) -> bool:
    return sum(len(one.text) > 2 for one in item) <= MAX_ITEM_WORDS


def _shape(word: Word) -> tuple[bool, bool]:
    return word.text[0].isdigit(), word.text[0].isupper()


def _list_items(words: Sequence[Word]) -> list[tuple[str, list[Word]]]:
    """Split a text at punctuation, "and" and "or". Each part comes with what precedes it."""
    items: list[tuple[str, list[Word]]] = []
    link = "."
    for word in words:
        if re.search(r"[.!?:]|\n\n", word.gap) or (word.gap[:2] == ",\n"):
            link = "."
        elif _LIST_GAP.search(word.gap):
            link = link or ","
        if word.stem in ("and", "or"):
            link = word.stem
        elif not link:
            items[-1][1].append(word)
        elif word.text.lower() not in ("a", "an", "the", "in", "maybe", "perhaps", "possibly"):
            items.append((link, [word]))
            link = ""
    return items
