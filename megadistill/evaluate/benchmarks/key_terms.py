"""Key-term recall: how many of a row's expected terms a long answer mentions.

Overlap with a whole reference answer rewards its style and stock phrases, so a fluent answer to
another question scores well. Terms that are specific to the question do not have that problem.
"""

from megadistill.data.readers.literals import parsed
from megadistill.evaluate.answers.text import tokenize
from megadistill.evaluate.protocol import Benchmark, Fields, Item, Score
from megadistill.evaluate.rows import read_record
from megadistill.inference.requests import SamplingParams


def key_terms_item(row: Fields) -> Item:
    """Convert a row with a prompt or a chat in any format, and a list of `terms`."""
    terms = parsed(row["terms"])
    if not isinstance(terms, list) or not terms:
        raise ValueError(f"terms: found {row['terms']!r}, expected a list of words or phrases")
    for term in terms:
        if not isinstance(term, str | int | float) or not tokenize(str(term)):
            raise ValueError(f"terms: found {term!r}, expected a word or phrase beyond an article")
    return Item.of(read_record(row), reference=list(map(str, terms)))


def _spaced(text: str) -> str:
    return f" {' '.join(tokenize(text))} "


def score_key_terms(item: Item, answer: str) -> Score:
    """Return the fraction of the terms that occur as whole words, ignoring case and punctuation."""
    words = _spaced(answer)
    mentioned = [term for term in item.reference if _spaced(term) in words]
    return Score(
        value=len(mentioned) / len(item.reference),
        extracted=", ".join(mentioned),
        details={"words": len(words.split())},
    )


KEY_TERMS = Benchmark(
    title="Key terms",
    block="domain",
    sampling=SamplingParams(max_tokens=512),
    rows=key_terms_item,
    score=score_key_terms,
    ignore=("answer",),
    hint="set `path` to your rows, each with a `prompt` and a list of `terms`",
)
