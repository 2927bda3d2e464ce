"""Calls each reward function of a run once, on a row of its pool, for `config check`."""

import logging
from collections.abc import Iterator
from contextlib import closing
from itertools import islice

from megadistill.config import RunConfig
from megadistill.config.data import PoolConfig
from megadistill.config.rewards import CustomReward, RewardConfig
from megadistill.data.readers.files import files_of
from megadistill.data.records import Record
from megadistill.data.rows.unused import silenced
from megadistill.data.sources import read_pool
from megadistill.trainer.rewards.functions import Response, load_reward
from megadistill.trainer.rewards.pool import RewardPool
from megadistill.trainer.rewards.rewarder import CHAT_HINT, reward_key

log = logging.getLogger(__name__)

INSPECTED_ROWS = 20
"""Number of rows, at the start of each source, among which the most complete one is used."""
NO_ANSWER = "The answer is 42."
"""The response to a row without a reference answer."""


def trial_problems(config: RunConfig, *, needs_packages: bool) -> Iterator[str]:
    """Yield a line for each reward function that fails on a row's own answer.

    A function whose data is not on this machine is skipped with a warning. So is a built-in one
    whose package is missing, unless `needs_packages` is set.
    """
    for branch, settings in config.algorithm.all_branches().items():
        for name, reward in settings.reward_functions.items():
            key = reward_key(branch, name)
            try:
                if not isinstance(reward, CustomReward):
                    load_reward(reward)
            except ValueError as error:
                if needs_packages:
                    yield f"{key}: {error}"
                else:
                    log.warning("%s: was not called, because %s", key, error)
                continue
            try:
                record = example_record(config.data.pools[settings.pool], settings.pool)
            except (ValueError, ImportError) as error:
                log.warning("%s: was not called, because its pool cannot be read: %s", key, error)
                continue
            if problem := _call(reward, key, record, config.steps):
                yield problem


def example_record(pool: PoolConfig, name: str) -> Record:
    """Return one of a pool's first rows, without downloading anything. Raises `ValueError`."""
    records: list[Record] = []
    for source in pool.sources:
        files_of(source.location, download=False)
        alone = pool.model_copy(update={"sources": [source]})
        with silenced(), closing(read_pool(alone, f"data.pools.{name}", columns=True)) as rows:
            records += islice(rows, INSPECTED_ROWS)
    if not records:
        raise ValueError("it has no rows")
    return max(records, key=_num_fields)


def _num_fields(record: Record) -> int:
    return sum(value not in (None, "") for value in (record.answer, *record.columns.values()))


def _call(reward: RewardConfig, key: str, record: Record, num_steps: int) -> str | None:
    """Score one response, and describe what went wrong."""
    text = record.answer or NO_ANSWER
    response = Response(
        messages=record.messages,
        text=text,
        token_ids=list(text.encode(errors="replace")),  # The tokenizer may not be here.
        answer=record.answer,
        columns=record.columns,
        num_steps=num_steps,
    )
    if not isinstance(reward, CustomReward):
        try:
            load_reward(reward)(response)
        except (ValueError, LookupError, TypeError) as failure:  # The row's columns are wrong.
            return f"{key}: cannot score row {record.id!r}: {type(failure).__name__}: {failure}"
        return None
    # As in training, the user's code runs in a process that can be stopped.
    with closing(RewardPool(reward.model_copy(update={"workers": 1}), key)) as pool:
        try:
            error = pool.submit(response).result().error
        except ValueError as failure:
            return str(failure)
    if error is None:
        return None
    hint = CHAT_HINT if "'list'" in error else ""
    return f"{key}: given the response {text!r:.60} to row {record.id!r}, {error}{hint}"
