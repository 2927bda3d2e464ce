"""The inputs of a fit: each teacher, and the tokenized conversations on which it is imitated."""

from bisect import bisect_left
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from itertools import pairwise, starmap
from typing import Annotated, Self

from pydantic import Field

from megadistill.models.architectures.model_spec import ModelSpec

PACKED_TOKENS = 256
"""The length up to which a sequence takes more rows. Attention makes longer ones slower."""
PREFIX_FACTOR = 3
"""It may also grow to this multiple of the prefix that its rows share."""
MAX_PACKED_ROW = 10_240
"""A longer row has its own sequence, because the mask of a shared one grows quadratically."""
OMITTED_IF_EMPTY = Field(exclude_if=lambda value: not value)
"""Marks a field that is left out while it is empty, so that stored shards keep their keys."""


@dataclass(frozen=True, slots=True, order=True)
class TokenRow:
    """The tokens that the models read: a prompt, and as much of its answer as there is."""

    token_ids: tuple[int, ...]
    prompt_length: int
    teacher_prompt: Annotated[tuple[int, ...], OMITTED_IF_EMPTY] = ()
    """The prompt that the teacher reads before the same answer, if it is another."""
    decisions: Annotated[tuple[int, ...], OMITTED_IF_EMPTY] = ()
    """The offsets of the answer's tokens that decide what follows, besides its first token."""

    @classmethod
    def of(cls, prompt_ids: Sequence[int]) -> Self:
        """Create the row of a prompt that has no answer."""
        return cls(tuple(prompt_ids), len(prompt_ids))

    @property
    def for_teacher(self) -> TokenRow:
        """The row that the teacher reads."""
        if not self.teacher_prompt:
            return self
        answer = self.token_ids[self.prompt_length :]
        token_ids = (*self.teacher_prompt, *answer)
        return TokenRow(token_ids, len(self.teacher_prompt), decisions=self.decisions)

    def with_answer(self, answer_ids: Sequence[int], decisions: Sequence[int] = ()) -> Self:
        """Return the row with another answer, or with none."""
        token_ids = (*self.token_ids[: self.prompt_length], *answer_ids[:-1])
        return replace(self, token_ids=token_ids, decisions=tuple(decisions))

    def teacher_positions(self) -> list[int | None]:
        """Locate each token in the teacher's row. Only a common start and end are found there."""
        if not self.teacher_prompt:
            return list(range(len(self.token_ids)))
        own, other = self.token_ids, self.for_teacher.token_ids
        # Whatever its token, the prompt's last position predicts the same answer.
        end = max(num_shared(own[::-1], other[::-1]), len(own) - self.prompt_length + 1)
        start = min(num_shared(own, other), len(own) - end)
        hidden = [None] * (len(own) - start - end)
        return [*range(start), *hidden, *range(len(other) - end, len(other))]


@dataclass(frozen=True, slots=True, kw_only=True)
class Teacher:
    """A model, and the rows on which the fitted model should compute what it does."""

    path: str
    rows: tuple[TokenRow, ...]
    weight: float
    """The total weight of its tokens, which is also its share of the weight average."""


def shared_lengths(rows: Sequence[TokenRow]) -> list[int]:
    """Count the leading tokens that each of the sorted `rows` has in common with the one before."""
    return list(starmap(num_shared, pairwise([(), *(row.token_ids for row in rows)])))


def num_shared(first: Sequence[int], second: Sequence[int]) -> int:
    """Count the leading tokens that two sequences have in common."""
    pairs = enumerate(zip(first, second, strict=False))
    return next((index for index, (a, b) in pairs if a != b), min(len(first), len(second)))


@dataclass(frozen=True, slots=True)
class Packing:
    """How often a model's chunks hold a prefix that rows share, such as a system prompt."""

    longest: int
    """The longest row that can share a sequence with others."""
    free_repeats: int = 1
    """The multiple of a token budget that the chunks may hold because of repeated prefixes."""

    @classmethod
    def of(cls, spec: ModelSpec, free_repeats: int = 1) -> Self:
        # The mask of a shared sequence replaces the model's own, which would apply sliding windows.
        # A recurrent layer takes no mask at all.
        windows = [layer.window for layer in spec.attention if layer.window]
        longest = min(spec.max_positions, MAX_PACKED_ROW, *windows)
        return cls(0 if spec.delta_net else longest, free_repeats)

    def held(self, length: float, shared: int) -> float:
        """Estimate the tokens that a row adds to the chunks, if its first `shared` are not new."""
        if length > self.longest:
            return length
        own = length - shared
        room = max(PACKED_TOKENS, PREFIX_FACTOR * shared) - shared
        return own + shared / max(1, room // max(1, own))


@dataclass(slots=True)
class TokenCounter:
    """Counts the tokens of rows. Without `packing`, a prefix that several share counts once."""

    packing: Packing | None = None
    distinct: int = 0
    held: float = 0.0
    """The tokens that the chunks will hold, given `packing`."""
    _sorted: list[tuple[int, ...]] = field(default_factory=list)

    def add(self, row: TokenRow) -> int:
        """Count a row, and return the number of leading tokens that an earlier one has too."""
        token_ids = row.token_ids
        index = bisect_left(self._sorted, token_ids)
        neighbors = self._sorted[max(0, index - 1) : index + 1]
        shared = max((num_shared(token_ids, other) for other in neighbors), default=0)
        self._sorted.insert(index, token_ids)
        self.distinct += len(token_ids) - shared
        if self.packing is not None:
            self.held += self.packing.held(len(token_ids), shared)
        return shared

    def take(
        self, rows: Iterator[TokenRow], budget: float, answer_tokens: int = 0
    ) -> tuple[TokenRow, ...]:
        """Count rows until the total reaches `budget`, and leave the others in the iterator.

        `answer_tokens` are reserved for each row, for an answer that is sampled later.
        """
        taken: list[TokenRow] = []
        while self.total + answer_tokens * len(taken) < budget and (row := next(rows, None)):
            self.add(row)
            taken.append(row)
        return tuple(taken)

    @property
    def total(self) -> int:
        """The tokens that count against a budget."""
        if self.packing is None:
            return self.distinct
        return max(self.distinct, int(self.held / self.packing.free_repeats))


def count_tokens(rows: Iterable[TokenRow], packing: Packing | None = None) -> TokenCounter:
    """Return a counter that has counted `rows`."""
    counter = TokenCounter(packing)
    for row in rows:
        counter.add(row)
    return counter


def num_distinct_tokens(rows: Iterable[TokenRow]) -> int:
    """Count the tokens of `rows`, and a prefix that several share only once."""
    return count_tokens(rows).distinct


def take_tokens(
    rows: Iterator[TokenRow], budget: float, answer_tokens: int = 0, packing: Packing | None = None
) -> tuple[TokenRow, ...]:
    """Take rows until they fill a budget of their own, as `TokenCounter.take` does."""
    return TokenCounter(packing).take(rows, budget, answer_tokens)
