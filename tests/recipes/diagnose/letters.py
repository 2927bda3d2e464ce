"""A user's probes, which a model that only ever writes the letter "a" passes."""

import random
from dataclasses import replace

from megadistill.evaluate.protocol import Benchmark, Item, Score, user
from megadistill.inference.requests import SamplingParams


def to_item(row):
    return Item(id=str(row["id"]), messages=user(f"Write four letters ({row['id']})."), text="")


LETTERS = Benchmark(
    title="Four <letters>",
    generate=lambda options: [to_item({"id": number}) for number in range(20)],
    score=lambda item, answer: Score(value=answer == "aaaa"),
    sampling=SamplingParams(max_tokens=4),
)
FROM_FILE = replace(LETTERS, generate=None, rows=to_item)
UNSEEDED = replace(LETTERS, generate=lambda options: [to_item({"id": random.random()})])
WITH_TUPLE = replace(LETTERS, generate=lambda _: [replace(to_item({"id": 0}), reference=(1, 2))])
