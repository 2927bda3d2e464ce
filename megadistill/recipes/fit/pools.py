"""Pools of rows, which fill a token budget by the real lengths of their answers.

An answer's length is unknown until it has been sampled, and it differs tenfold between kinds of
prompts. A pool therefore has more prompts than it needs, and is answered in waves until it is full.
"""

import statistics
from collections.abc import Mapping
from dataclasses import dataclass

from megadistill.recipes.fit.rows import Packing, TokenCounter, TokenRow, take_tokens

FIRST_FILL = 0.5
"""The expected length of an answer in the first wave, as a fraction of its limit."""
LATER_FILL = 0.9
"""The same in later waves, as a fraction of the mean so far. The margin saves another wave."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Pool:
    """Rows of one kind, in the order in which they are used."""

    rows: tuple[TokenRow, ...]
    unanswered: tuple[int, ...]
    """The indices of the rows that have no answer."""
    shared: tuple[int, ...]
    """The number of leading tokens that each row has in common with an earlier one."""
    num_first: int
    """The number of rows that the first round may use. The others can only be spare."""
    tokens: int
    """The budget of the first round."""
    prompt_tokens: int
    """The part of `tokens` that may go to prompts alone, if not all prompts can be answered."""
    spare_tokens: int
    packing: Packing

    def next_wave(
        self, answered: Mapping[int, TokenRow], limit: int, part: int = 0, parts: int = 1
    ) -> list[int]:
        """List the rows that one of `parts` engines answers next, given its answers so far."""
        lengths = [len(row.token_ids) - row.prompt_length for row in answered.values()]
        expected = LATER_FILL * statistics.fmean(lengths) if lengths else FIRST_FILL * limit
        numbers = range(part, len(self.rows), parts)
        missing = set(self.unanswered) - answered.keys()
        alone = {
            n: self._held(n, self.rows[n]) for n in numbers if n in missing and n < self.num_first
        }
        alone_tokens = sum(alone.values())
        budget = (self.tokens + self.spare_tokens) / parts
        tokens = sum(self._held(number, row) for number, row in answered.items())
        wave = []
        for number in numbers:
            if tokens + min(alone_tokens, self.prompt_tokens / parts) >= budget:
                break
            if number in missing:
                wave.append(number)
                tokens += self._held(number, self.rows[number], expected)
                alone_tokens -= alone.get(number, 0)
            elif number not in answered:
                tokens += self._held(number, self.rows[number])
        return wave

    def divide(
        self, answered: Mapping[int, TokenRow]
    ) -> tuple[tuple[TokenRow, ...], tuple[TokenRow, ...]]:
        """Return the rows of the first round and the spare ones, given the answered rows."""
        missing = set(self.unanswered) - answered.keys()
        whole = {n: answered.get(n, row) for n, row in enumerate(self.rows) if n not in missing}
        prompts = (self.rows[n] for n in sorted(missing) if n < self.num_first)
        counter = TokenCounter(self.packing)
        alone = counter.take(prompts, self.prompt_tokens)
        first = counter.take((row for n, row in whole.items() if n < self.num_first), self.tokens)
        others = iter(list(whole.values())[len(first) :])
        return first + alone, take_tokens(others, self.spare_tokens, packing=self.packing)

    def _held(self, number: int, row: TokenRow, answer_tokens: float = 0) -> float:
        return self.packing.held(len(row.token_ids) + answer_tokens, self.shared[number])
