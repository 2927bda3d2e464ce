"""Finds the fact in each of a domain's references, to judge answers that have another form.

A fact is a label, an option, a short value, or what a sentence adds to its question. Longer prose,
code and translations have none, so such rows are not asked.
"""

import re
from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from decimal import Decimal

from megadistill.data.tokens.thoughts import split_thought
from megadistill.evaluate.answers.json_values import whole_value
from megadistill.evaluate.answers.numbers import reference_number
from megadistill.evaluate.answers.options import chosen_option, options_in
from megadistill.evaluate.answers.verdicts import reference_verdict
from megadistill.evaluate.answers.words import Word, read_words, stems_of
from megadistill.evaluate.metric_choice import file_rules, row_rule
from megadistill.recipes.checks.mixed_use.facts import (
    Fact,
    Labels,
    Option,
    Statement,
    Stems,
    named_labels,
    polarities,
)

MAX_ROWS = 1000
FORM_ROWS = 100
"""The number of rows that show the form of the references."""
MIN_SHARE = 0.2
"""The share of a domain's rows that must have a fact."""
MAX_SHORT_WORDS = 4
MAX_LABEL_WORDS = 8
MAX_VALUES = 4
NAME_SHARE = 0.8
"""The share of a sentence's new names that an answer needs."""
WORD_SHARE = 0.75
"""The same for the new words of a sentence without names."""
MAX_PLAIN_TERMS = 4
"""A reference that adds more words, and no name, can be reworded beyond recognition."""
MAX_OTHER_TERMS = 12
"""Among more added words than this, names are not the point of a reference."""
MAX_NAMES = 16
MAX_CHARACTERS = 600
STOCK_ROWS = 3
STOCK_SHARE = 0.03
"""A word that this share of the references adds, and at least `STOCK_ROWS`, is only phrasing."""
_QUESTION_MARKS = ("?", "\uff1f", "\u061f")
UNCHECKABLE = ("tool_calls", "tag_sequence", "entities", "sql", "code", "chrf")


class AnswerKey:
    """The labels and the stock words of a domain, learned from its questions and references."""

    def __init__(self, rows: Iterable[tuple[str, str]]) -> None:
        rows = list(rows)
        spread = rows[:: len(rows) // MAX_ROWS + 1]  # A file may be sorted by label.
        self._rows = [(ask, split_thought(text).answer) for ask, text in spread]
        self._repeats = Counter(text for _, text in self._rows)
        self._sample = self._rows[:: len(self._rows) // FORM_ROWS + 1]
        self._rules = file_rules([(text, ask) for ask, text in self._sample])
        values = [(ask, one) for ask, text in self._rows for one in self._values(ask, text)]
        counts = Counter(stems_of(one) for _, one in values if _may_be_label(one))
        is_closed = 2 * sum(n for n in counts.values() if n > 1) > len(values)
        identifiers = (stems_of(one) for _, one in values if re.fullmatch(r"\w+_\w+", one))
        is_open = not is_closed or ("numeric" in self._rules and len(counts) > MAX_LABEL_WORDS)
        self._labels = frozenset(identifiers if is_open else counts)
        added = [_added(read_words(one), ask) for ask, one in values]
        self._counts = Counter(stem for words in added for stem in {one.stem for one in words})
        self._slots: defaultdict[str, Counter[Stems]] = defaultdict(Counter)
        for ask, value in values:
            words = read_words(value)
            if terms := self._terms(words, ask)[0]:
                self._slots[_slot(words, terms)][terms] += 1

    @property
    def is_applicable(self) -> bool:
        """Whether rules can judge enough of the domain's rows."""
        count = sum(self.fact(*row) is not None for row in self._sample)
        return count >= max(1, MIN_SHARE * len(self._sample))

    def is_right(self, answer: str, question: str, reference: str) -> bool | None:
        """Return whether an answer in any form states the fact, or None if no rule can tell."""
        if (fact := self.fact(question, reference)) is None:
            return None
        text = split_thought(answer).answer
        if len(question.split()) > 2 and question not in reference:
            text = text.replace(question.strip(), "\n")
        return fact.is_stated(text)

    def fact(self, question: str, reference: str) -> Fact | None:
        """Return what a right answer must state, or None if no rule can tell."""
        reference = split_thought(reference).answer
        if (options := options_in(question)) and (letter := chosen_option(reference, options)):
            return Option(letter=letter, options=options)
        values = self._values(question, reference)
        expected = frozenset(map(stems_of, values))
        if not values or not all(expected) or expected & {("a",), ("i",)}:
            return None
        if expected <= self._labels:
            asked = frozenset(named_labels(read_words(question), self._labels))
            # A question that has the right label and others offers a choice between them.
            incidental = frozenset() if asked & expected else asked
            return Labels(expected=expected, choices=self._labels, incidental=incidental)
        return self._statement(question, ", ".join(values), is_exact=values != [reference])

    def _statement(self, question: str, text: str, *, is_exact: bool) -> Fact | None:
        words = read_words(text)
        polarity = words[0].stem if words[0].stem in polarities(text) else None
        terms, share = self._terms(words, question)
        if is_exact:
            terms = frozenset(one.stem for one in words if not one.is_filler)
            share = 1.0
        if polarity and not _added(words, question):
            choices = frozenset({("yes",), ("no",)})
            return Labels(expected=frozenset({(polarity,)}), choices=choices)
        if not terms:
            return None
        slot = _slot(words, terms)
        values = self._slots.get(slot, Counter())
        is_closed = bool(slot) and 2 * sum(n for n in values.values() if n > 1) > values.total()
        asked = frozenset(stems_of(question))
        return Statement(
            terms=terms,
            share=share,
            negated=terms - {one.stem for one in words if not one.is_negated},
            known=frozenset(one.stem for one in words).union(() if terms <= asked else asked),
            rivals=frozenset(values if is_closed else ()),
            polarity=polarity,
        )

    def _values(self, question: str, reference: str) -> list[str]:
        """Return the parts of a reference that hold its fact, if it has a form with any."""
        rule = row_rule(self._rules, reference, question)
        if rule == "code" and len(reference.split()) == 1 and self._repeats[reference] > 1:
            return [reference]  # A label such as <spam>
        # An answer that repeats the words of its question only resembles an edit.
        is_answer = question.endswith(_QUESTION_MARKS) and not reference.endswith(_QUESTION_MARKS)
        if rule in UNCHECKABLE or "```" in reference or (rule == "edits" and not is_answer):
            return []
        if (value := whole_value(reference)) is not None:
            members = list(value.values() if isinstance(value, dict) else value)
            is_flat = all(type(one) in (str, int, float) for one in members)
            texts = list(map(str, members)) if is_flat and len(members) <= MAX_VALUES else []
            return texts if all(len(one.split()) <= MAX_LABEL_WORDS for one in texts) else []
        if rule == "label_set":
            return [one.strip() for one in re.split(r"[,;|\n]", reference) if one.strip()]
        if rule == "verdict":
            return [reference_verdict(reference, question) or reference]
        if rule in ("numeric", "math_result") and (len(reference.split()) > 1 or "\\" in reference):
            return _final_number(reference)
        return [reference] if len(reference) <= MAX_CHARACTERS else []

    def _terms(self, words: Sequence[Word], question: str) -> tuple[Stems, float]:
        """Return the stems that make up a reference's fact, and the share that an answer needs."""
        added = _added(words, question)
        if not added and len(words) <= MAX_SHORT_WORDS:  # The question has a passage or a choice.
            return frozenset(one.stem for one in words if not one.is_filler), 1.0
        names = frozenset(one.stem for one in added if one.is_name)
        stems = frozenset(one.stem for one in added)
        if len(words) <= MAX_SHORT_WORDS and len(added) == len(words):
            return stems, 1.0
        rarest = min((self._counts[stem] for stem in stems), default=0)
        limit = max(STOCK_ROWS, STOCK_SHARE * len(self._rows), 2 * rarest)
        plain = frozenset(stem for stem in stems - names if self._counts[stem] < limit) - {"1"}
        if names and len(names) <= MAX_NAMES and len(plain) <= min(MAX_OTHER_TERMS, 4 * len(names)):
            return names, NAME_SHARE
        terms = names | (plain or stems)
        if len(terms) <= MAX_PLAIN_TERMS:
            return terms, WORD_SHARE
        # The first of two sentences usually answers, and the second elaborates.
        starts = [n for n, one in enumerate(words) if n > MAX_SHORT_WORDS and ". " in one.gap]
        return self._terms(words[: starts[0]], question) if len(starts) == 1 else (frozenset(), 1.0)


def _added(words: Sequence[Word], question: str) -> list[Word]:
    asked = set(stems_of(question))
    return [one for one in words if not one.is_filler and one.stem not in asked]


def _final_number(reference: str) -> list[str]:
    """Return a solution's result as it is written, unless it takes several words, as 1/3 does."""
    if (number := reference_number(reference)) is None:
        return []
    stems = stems_of(reference.replace("{,}", ","))
    written = [stem for stem in stems if re.fullmatch(r"-?\d+(?:\.\d+)?", stem)]
    return [stem for stem in written if Decimal(stem) == number.value][-1:]


def _may_be_label(text: str) -> bool:
    count = len(text.split())
    return count <= MAX_LABEL_WORDS and (count <= 2 or not text.endswith((".", "!", "\u3002")))


def _slot(words: Sequence[Word], terms: Stems) -> str:
    """Return the words that lead up to a fact, such as "based in"."""
    start = next(index for index, one in enumerate(words) if one.stem in terms)
    return " ".join(one.stem for one in words[max(0, start - 2) : start] if one.text.islower())
