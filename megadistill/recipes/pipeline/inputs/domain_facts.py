"""Chooses the trained facts on which models are validated and tested, and words their questions."""

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Literal

from megadistill.data.records import Record, last_question
from megadistill.data.shared_text import SharedText
from megadistill.data.split import record_key, stable_hash
from megadistill.evaluate.answers.text import normalize, tokenize
from megadistill.recipes.pipeline.inputs.domain_kind import (
    MAX_VALUE_WORDS,
    answer_of,
    content_of,
    names_in,
)
from megadistill.recipes.pipeline.inputs.rewording import reword

Wording = Literal["own", "rules", "trained"]
WORDINGS: dict[Wording, str] = {
    "own": "in a wording from the data that was not trained on",
    "rules": "reworded by rules, which stay closer to the trained wording than people do",
    "trained": "exactly as they were trained, which shows only memorization",
}
"""The sources of a question's wording, best first."""
PARAPHRASES = "paraphrases"
"""The key in a record's `columns` of the other wordings of its last user turn."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Knowledge:
    """The facts that validation and test rows ask about."""

    asked_ids: tuple[str, ...] = ()
    """The training rows that state these facts."""
    is_reworded: bool = True
    """Whether every question differs from those in training."""
    repeated_ids: tuple[str, ...] = ()
    """The validation and test rows whose question is a trained one, even if rules reworded it."""


@dataclass(frozen=True, slots=True)
class Question:
    """A row as it is asked in validation or in the test."""

    row: Record
    wording: Wording
    hashes: frozenset[int]
    """The `fact_hashes` of the row before it was reworded."""


class TrainedFacts:
    """An index of the training rows."""

    def __init__(self, rows: Iterable[Record], shared: SharedText) -> None:
        self._shared = shared
        self._prompts: set[int] = set()
        self._hashes: dict[str, frozenset[int]] = {}
        for row in rows:
            self._prompts.add(_prompt_hash(last_question(row.messages)))
            self._hashes[row.id] = fact_hashes(row)
        self._all_hashes = frozenset().union(*self._hashes.values())

    def states(self, row: Record) -> bool:
        """Return whether a training row has the same fact."""
        return not self._all_hashes.isdisjoint(fact_hashes(row))

    def questions(self, rows: Iterable[Record], *, once: bool = True) -> list[Question]:
        """Ask the rows in order, in their best wording. With `once`, ask about no fact twice."""
        questions = []
        seen: set[int] = set()
        for row in rows:
            hashes = fact_hashes(row)
            if not once or seen.isdisjoint(hashes):
                wording, text = next(self._wordings(row))
                questions.append(Question(_with_question(row, text), wording, hashes))
            seen |= hashes
        return questions

    def knowledge(self, asked: Sequence[Question]) -> Knowledge:
        """Find the training rows that state the facts of these questions."""
        hashes = frozenset().union(*(one.hashes for one in asked))
        return Knowledge(
            asked_ids=tuple(name for name, own in self._hashes.items() if own & hashes),
            is_reworded=all(one.wording != "trained" for one in asked),
            repeated_ids=tuple(one.row.id for one in asked if one.wording != "own"),
        )

    def _wordings(self, row: Record) -> Iterator[tuple[Wording, str]]:
        question = last_question(row.messages)

        def is_usable(text: str) -> bool:
            is_new = _prompt_hash(text) not in self._prompts
            return is_new and not leaks(text, question, answer_of(row))

        # The question itself is new if the row comes from a test file.
        for text in filter(is_usable, (question, *row.columns.get(PARAPHRASES, ()))):
            yield "own", text
        before, own, after = self._shared.split(question)
        if (reworded := reword(own)) and is_usable(before + reworded + after):
            yield "rules", before + reworded + after
        yield "trained", question


def fact_hashes(row: Record) -> frozenset[int]:
    """Hash a row's question and answer. Rows that state the same fact share at least one hash."""
    answer = normalize(answer_of(row))
    if len(tokenize(answer)) <= MAX_VALUE_WORDS:
        answer += str(sorted(names_in(last_question(row.messages))))
    return frozenset((_prompt_hash(row.bare_text), stable_hash(f"answer/{answer}")))


def leaks(paraphrase: str, question: str, answer: str) -> bool:
    """Return whether a paraphrase adds a name or a number of the answer, or most of its words."""
    hidden = content_of(answer) - content_of(question)
    given = hidden & content_of(paraphrase)
    return bool(given & names_in(answer)) or 2 * len(given) > len(hidden)


def best_worded(questions: Sequence[Question], count: int, fewest: int) -> list[Question]:
    """Choose up to `count` questions. Use only reworded ones if there are at least `fewest`."""
    reworded = [one for one in questions if one.wording != "trained"]
    usable = reworded if len(reworded) >= fewest else questions
    ranked = sorted(range(len(usable)), key=lambda n: list(WORDINGS).index(usable[n].wording))
    return [usable[index] for index in sorted(ranked[:count])]


def describe(asked: Sequence[Question]) -> str:
    """Say what the domain score is measured on. It goes on the model card, and quotes no row."""
    counts = Counter(one.wording for one in asked)
    parts = [f"{counts[name]:,} are {text}" for name, text in WORDINGS.items() if counts[name]]
    return (
        "The domain is treated as knowledge, so every row is trained on. The domain score measures "
        "the recall of trained facts. Validation and the test ask about different facts. Of their "
        f"questions, {'; '.join(parts)}."
    )


def _prompt_hash(text: str) -> int:
    return stable_hash(" ".join(tokenize(text)))


def _with_question(row: Record, question: str) -> Record:
    turns = list(row.messages)
    last = max(index for index, turn in enumerate(turns) if turn["role"] == "user")
    turns[last] = {**turns[last], "content": question}
    return replace(row, prompt=tuple(turns), split_key=record_key(row))
