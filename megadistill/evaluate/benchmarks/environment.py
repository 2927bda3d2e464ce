"""The user's own environment as a benchmark. `evaluate.episodes` plays and scores it."""

from dataclasses import replace

from megadistill.data.records import Record
from megadistill.evaluate.protocol import Benchmark, Item, stored_item
from megadistill.inference.environments.checks import columns_of
from megadistill.inference.requests import SamplingParams

ENVIRONMENT = Benchmark(
    title="Reward",
    rows=stored_item,
    block="reward",
    sampling=SamplingParams(max_tokens=8192),
    hint="each row has a prompt, and any fields that the environment's `reset` takes",
)


def episode_item(record: Record) -> Item:
    """Create an item whose reference holds the fields for `reset`. The environment adds tools."""
    return Item.of(replace(record, tools=()), reference=columns_of(record))
