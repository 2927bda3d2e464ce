"""Asks a model to turn questions into tasks, and rejects those that stray or leak the answer."""

import random
from collections.abc import Sequence
from itertools import islice

from megadistill.data.records import Record
from megadistill.data.tokens.thoughts import split_thought
from megadistill.evaluate.answers.words import read_words, stems_of
from megadistill.recipes.prompts.abilities.grammar import Grammar, read_templates
from megadistill.recipes.prompts.contexts.drawing import chat
from megadistill.recipes.prompts.contexts.modes import in_mode
from megadistill.recipes.prompts.mixed_use.prompts import DomainRow

MAX_WORDS = 60
"""A longer prompt holds a text to work on, which a rewrite would lose."""
EXAMPLES = 2
MAX_PER_ROW = 3
KEPT_SHARE = 0.5
"""The share of a question's ordinary words that a rewrite must keep. It must keep every name."""


def requests(rows: Sequence[DomainRow], count: int, seed: int) -> list[tuple[DomainRow, Record]]:
    """Write up to `count` requests for a rewrite. None shows the row's answer."""
    texts = read_templates("mixed")
    rng = random.Random(f"rewrites/{seed}")
    grammar = Grammar({}, rng)
    short = [r for r in rows if len(r.question.split()) <= MAX_WORDS and "\n" not in r.question]
    pairs = []
    for row in islice(short * MAX_PER_ROW, count):
        instruction = grammar.write(texts["rewrite"])
        examples = rng.sample(texts["rewrites"], EXAMPLES)
        turns = [turn for ask, task in examples for turn in chat(f"{instruction}\n{ask}", task)]
        turns.append({"role": "user", "content": f"{instruction}\n{row.question}"})
        pairs.append((row, in_mode(Record(id=row.record.id, prompt=tuple(turns)), thinks=False)))
    return pairs


def accepted(row: DomainRow, response: str) -> str | None:
    """Return the rewrite in a response if it is a new request about the same fact, or else None."""
    text = split_thought(response).answer
    # "Write" opens many tasks, and says nothing about an author's genre or books.
    words = [word for word in read_words(text.removeprefix("Write ")) if not word.is_filler]
    added = [word for word in words if word.stem not in stems_of(row.question)]
    if "\n" in text or not added or not _is_request(text, row):
        return None
    leaks = any(word.stem in stems_of(row.reference) for word in added)
    guesses = any(word.is_name for word in added if not text.startswith(word.text))
    return text if _is_on_subject(text, row) and not (leaks or guesses) else None


def _is_request(text: str, row: DomainRow) -> bool:
    """Tell a request from an attempt to answer, which opens with the question's own subject."""
    if text.startswith(("Sorry", "Unfortunately", "I'm sorry")):
        return False
    if text.endswith("?") or text.startswith(("Write ", "I need ", "I want ", "I'd like ")):
        return True
    first = read_words(text.replace("'", " "))[0]
    return not first.is_filler and first.stem not in stems_of(row.question)


def _is_on_subject(text: str, row: DomainRow) -> bool:
    asked = [word for word in read_words(row.question) if not word.is_filler]
    stems = stems_of(text)
    kept = [word.stem in stems for word in asked if not word.is_name]
    has_names = all(word.stem in stems for word in asked if word.is_name)
    return has_names and sum(kept) >= KEPT_SHARE * len(kept)
