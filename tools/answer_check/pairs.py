"""Draws questions from XQuAD, each with its true answer and a damaged one."""

import json
import random
from bisect import bisect_right
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import accumulate
from pathlib import Path

from megadistill.prepare.documents.passages import Passage
from megadistill.prepare.documents.sentences import sentences_of

DAMAGES = ("same paragraph", "other paragraph")
"""The position in the article of the question that supplies the wrong answer."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Pair:
    """A question with two answers."""

    id: str
    passage: Passage
    sentence: int
    """The index of the sentence with the true answer."""
    question: str
    true: str
    damaged: str
    damage: str


def pairs_of(folder: Path, language: str, split: str) -> Iterator[Pair]:
    """Yield one pair per paragraph in a seeded order. `dev` has every third article."""
    articles = json.loads((folder / f"xquad.{language}.json").read_bytes())["data"]
    paragraphs = [
        (article, paragraph)
        for number, article in enumerate(articles)
        if (number % 3 == 0) == (split == "dev")
        for paragraph in article["paragraphs"]
    ]
    generator = random.Random(language)
    generator.shuffle(paragraphs)
    for number, (article, paragraph) in enumerate(paragraphs):
        item = generator.choice(paragraph["qas"])
        true = item["answers"][0]["text"]
        damage = DAMAGES[number % 2]
        answers = [
            other["answers"][0]["text"]
            for source in article["paragraphs"]
            if (source is paragraph) == (damage == DAMAGES[0])
            for other in source["qas"]
        ]
        wrong = [text for text in answers if text not in true and true not in text]
        if not wrong:
            continue
        alike = [text for text in wrong if _has_digit(text) == _has_digit(true)]
        sentences = sentences_of(paragraph["context"])
        ends = list(accumulate(map(len, sentences)))
        yield Pair(
            id=item["id"],
            passage=Passage(
                document=article["title"],
                title=article["title"].replace("_", " "),
                body=paragraph["context"],
                sentences=tuple(map(str.strip, sentences)),
            ),
            sentence=bisect_right(ends, item["answers"][0]["answer_start"]),
            question=item["question"].strip(),
            true=true,
            damaged=generator.choice(alike or wrong),
            damage=damage,
        )


def _has_digit(text: str) -> bool:
    return any(map(str.isdigit, text))
