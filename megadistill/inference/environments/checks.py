"""Tries an environment in a worker process, before any job is submitted."""

import logging
from collections.abc import Mapping
from contextlib import closing
from typing import Any, Protocol

from megadistill.config.environments import EnvironmentConfig
from megadistill.data.records import Record
from megadistill.inference.environments.pool import EnvironmentPool
from megadistill.inference.environments.protocol import Description, Opening

log = logging.getLogger(__name__)


class Row(Protocol):
    """A record or a prompt."""

    @property
    def answer(self) -> str | None:
        """The reference answer."""

    @property
    def columns(self) -> Mapping[str, Any]:
        """The fields other than the prompt."""


def columns_of(row: Row) -> dict[str, Any]:
    """Return the fields that `reset` and the reward functions receive, apart from the prompt."""
    return ({} if row.answer is None else {"answer": row.answer}) | dict(row.columns)


def check_environment(
    config: EnvironmentConfig, key: str, record: Record | None = None
) -> Description:
    """Load an environment, and play a turn on `record`, if given. Raises `ValueError`.

    No tool is called. The turn is played twice, to warn of tasks that the seed does not determine.
    """
    with closing(EnvironmentPool(config, key)) as pool:
        description = pool.wait_until_ready()
        if record is not None and _play(pool, key, record) != _play(pool, key, record):
            log.warning(
                "%s: reset gave two different prompts for row %r and one seed, so the responses "
                "of a group get different tasks and a resumed run differs. Use the global "
                "generator of `random` or NumPy, or give reset a `seed` parameter.",
                key,
                record.id,
            )
    return description


def _play(pool: EnvironmentPool, key: str, record: Record) -> Opening:
    text = record.answer or "I am not sure."
    episode = pool.start(record.messages, columns_of(record), seed=0)
    episode.send(text)
    token_ids = list(text.encode(errors="replace"))  # The tokenizer may not be here.
    if error := episode.finish(token_ids).result().error:
        turn = "" if episode.opening.result().error else f" and the response {text!r:.60}"
        raise ValueError(f"{key}: given row {record.id!r}{turn}, {error}")
    return episode.opening.result()
