"""The inputs of a fit: each teacher, and the tokenized conversations on which it is imitated."""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Self


@dataclass(frozen=True, slots=True, order=True)
class TokenRow:
    """The tokens that the models read: a prompt, and as much of its answer as there is."""

    token_ids: tuple[int, ...]
    prompt_length: int

    @classmethod
    def of(cls, prompt_ids: Sequence[int], answer_ids: Sequence[int] = ()) -> Self:
        """Join a prompt and its answer. Nothing is predicted from the answer's last token."""
        return cls((*prompt_ids, *answer_ids[:-1]), len(prompt_ids))


@dataclass(frozen=True, slots=True, kw_only=True)
class Teacher:
    """A model, and the rows on which the fitted model should compute what it does."""

    path: str
    rows: tuple[TokenRow, ...]
    weight: float
    """The total weight of its tokens, which is also its share of the weight average."""


def shared_lengths(rows: Sequence[TokenRow]) -> list[int]:
    """Count the leading tokens that each of the sorted `rows` has in common with the one before."""
    lengths = []
    previous: tuple[int, ...] = ()
    for row in rows:
        pairs = enumerate(zip(row.token_ids, previous, strict=False))
        shortest = min(len(row.token_ids), len(previous))
        lengths.append(next((index for index, (a, b) in pairs if a != b), shortest))
        previous = row.token_ids
    return lengths


@dataclass(slots=True)
class TokenCounter:
    """Counts the tokens of rows. A prefix that several share, like a system prompt, counts once."""

    _tree: dict[tuple[int, int], int] = field(default_factory=dict)
    """(The number of a prefix, the next token) -> the number of the longer prefix."""

    def add(self, row: TokenRow) -> int:
        """Count a row, and return the total so far."""
        prefix = 0
        for token in row.token_ids:
            prefix = self._tree.setdefault((prefix, token), len(self._tree) + 1)
        return self.total

    @property
    def total(self) -> int:
        return len(self._tree)


def num_distinct_tokens(rows: Iterable[TokenRow]) -> int:
    """Count the tokens of `rows` as `TokenCounter` does."""
    return max(map(TokenCounter().add, rows), default=0)


def take_tokens(
    rows: Iterator[TokenRow], budget: float, answer_tokens: int = 0
) -> tuple[TokenRow, ...]:
    """Take rows until they have `budget` distinct tokens, and leave the others in the iterator.

    `answer_tokens` are reserved for each row, for an answer that is sampled later.
    """
    counter = TokenCounter()
    taken: list[TokenRow] = []
    while counter.total + answer_tokens * len(taken) < budget and (row := next(rows, None)):
        counter.add(row)
        taken.append(row)
    return tuple(taken)
