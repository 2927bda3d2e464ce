"""Builds tokenized prompt pools with a held-out split and a deterministic sampling order.

A prompt is drawn by its position, which counts all prompts drawn from the pool so far. A resumed
run therefore needs only one integer per pool to continue exactly where it stopped.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import TYPE_CHECKING

import numpy as np

from megadistill.config.data import DataConfig
from megadistill.data.records import Record
from megadistill.data.sources import read_pool
from megadistill.data.split import Splitter, stable_hash
from megadistill.data.tokenizer import UnreadableTextError, answer_end, chat_ids, text_ids
from megadistill.types import Prompt

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase


@dataclass(frozen=True, slots=True, kw_only=True)
class PromptPool:
    """The prompts of one pool. No ID or text appears in both `train` and `heldout`."""

    name: str
    train: Sequence[Prompt]
    heldout: Sequence[Prompt]
    num_dropped: int
    """Number of records that were too long, even as a single turn, or with their answer."""
    seed: int
    num_unusable: int = 0
    """Number of records that the tokenizer or its chat template rejected."""

    def draw(self, position: int, count: int) -> list[Prompt]:
        """Return `count` prompts of an infinite stream, starting at `position`.

        Each epoch samples the pool without replacement and has its own shuffle.
        """
        size = len(self.train)
        orders = {
            index: self._order(index)
            for index in range(position // size, (position + count - 1) // size + 1)
        }
        return [
            self.train[orders[number // size][number % size]]
            for number in range(position, position + count)
        ]

    def _order(self, epoch: int) -> Sequence[int]:
        key = [self.seed, stable_hash(self.name) % 2**32, epoch]
        order: Sequence[int] = np.random.default_rng(key).permutation(len(self.train)).tolist()
        return order


def make_pools(
    config: DataConfig,
    tokenizer: PreTrainedTokenizerBase,
    seed: int,
    names: Iterable[str],
    *,
    max_answered: int | None = None,
    answered: Collection[str] = (),
) -> dict[str, PromptPool]:
    """Read, tokenize and split the named pools.

    `max_answered` limits the combined length of prompt and answer, for algorithms that train on
    answers. Raises `ValueError` if a pool is empty, if two of its records share an ID, or if a pool
    listed in `answered` has a training prompt without an answer.
    """
    pools = {name: _make_pool(name, config, tokenizer, seed, max_answered) for name in names}
    for name in pools.keys() & answered:
        if unanswered := [prompt for prompt in pools[name].train if prompt.answer is None]:
            answer_ids(unanswered[0], tokenizer)  # Raises an error that names the record.
    return pools


def _make_pool(
    name: str,
    config: DataConfig,
    tokenizer: PreTrainedTokenizerBase,
    seed: int,
    max_answered: int | None,
) -> PromptPool:
    train: list[Prompt] = []
    heldout: list[Prompt] = []
    splitter = Splitter(config)
    num_dropped = num_unusable = 0
    for record in read_pool(config.pools[name], f"data.pools.{name}"):
        try:
            prompt = _render(record, name, config, tokenizer)
            is_too_long = prompt is None or _is_too_long(prompt, tokenizer, max_answered)
        except UnreadableTextError:
            num_unusable += 1
            if num_unusable > config.unusable:
                raise
            continue
        if prompt is None or is_too_long:
            num_dropped += 1
            continue
        if splitter.holds_out(record, prompt.messages):
            heldout.append(prompt)
        else:
            train.append(prompt)
    if not train:
        too_long = f"data.max_prompt_tokens = {config.max_prompt_tokens}"
        if max_answered is not None:
            too_long += f", or than {max_answered} tokens with their answer"
        raise ValueError(
            f"data.pools.{name}: no prompt is left to train on ({num_dropped} were longer than "
            f"{too_long}, and {len(heldout)} are held out). Add data, raise the length limit, or "
            "lower data.heldout_fraction."
        )
    return PromptPool(
        name=name,
        train=train,
        heldout=heldout,
        num_dropped=num_dropped,
        num_unusable=num_unusable,
        seed=seed,
    )


def answer_ids(prompt: Prompt, tokenizer: PreTrainedTokenizerBase) -> list[int]:
    """Tokenize the reference answer and append the end token, as the student would generate it.

    Raises `ValueError` if the prompt has no answer.
    """
    if prompt.answer is None:
        raise ValueError(
            f"data.pools.{prompt.pool}: record {prompt.id!r} has no answer, which SFT and RAFT "
            "need. Set `answer` in its source, or remove the record."
        )
    with _record_context(prompt.pool, prompt.id):
        return [*text_ids(prompt.answer, tokenizer), *answer_end(tokenizer)]


@contextmanager
def _record_context(pool: str, record_id: str) -> Iterator[None]:
    """Prefix any `UnreadableTextError` with the pool and the record ID."""
    try:
        yield
    except UnreadableTextError as error:
        raise UnreadableTextError(f"data.pools.{pool}: record {record_id!r}: {error}") from None


def _render(
    record: Record, pool: str, config: DataConfig, tokenizer: PreTrainedTokenizerBase
) -> Prompt | None:
    """Apply the chat template, dropping the oldest turns until the prompt fits.

    The system message is always kept. Returns None if even the last user turn is too long.
    """
    messages = list(record.messages)
    first = 1 if messages[0]["role"] == "system" else 0

    def ids_from(start: int) -> Sequence[int]:
        remaining = messages[:first] + messages[start:]
        with _record_context(pool, record.id):
            return chat_ids(remaining, tokenizer, config.enable_thinking, config.date)

    start, token_ids = first, ids_from(first)
    if len(token_ids) > config.max_prompt_tokens:
        # The shortened conversation must still start with a user turn.
        starts = [i for i in range(first + 1, len(messages)) if messages[i]["role"] == "user"]
        first_fit = bisect_left(
            starts, True, key=lambda i: len(ids_from(i)) <= config.max_prompt_tokens
        )
        if first_fit == len(starts):
            return None
        start = starts[first_fit]
        token_ids = ids_from(start)
    return Prompt(
        id=record.id,
        pool=pool,
        messages=tuple(messages[:first] + messages[start:]),
        token_ids=tuple(token_ids),
        answer=record.answer,
    )


def _is_too_long(
    prompt: Prompt, tokenizer: PreTrainedTokenizerBase, max_answered: int | None
) -> bool:
    """Return whether the prompt has an answer and the two together exceed `max_answered`."""
    if max_answered is None or prompt.answer is None:
        return False
    return len(prompt.token_ids) + len(answer_ids(prompt, tokenizer)) > max_answered
