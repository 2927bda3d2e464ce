"""Finds the thought in an answer's tokens, and the tokens at which the model decides how to go on.

Every thinking model begins with the same marker, so its first token says nothing about its answer.
"""

from bisect import bisect_left
from collections.abc import Sequence
from typing import TYPE_CHECKING

from megadistill.data.tokens.thoughts import OPENING_TOKENS, SplitText, response_text, split_thought
from megadistill.recipes.fit.rows import TokenRow

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

MAX_DECIDING = 3
"""The most tokens after a marker that are decisions: any blank ones, and the first word."""


def thought_bounds(
    tokenizer: PreTrainedTokenizerBase, prompt: Sequence[int], answer: Sequence[int]
) -> tuple[int, ...]:
    """Return the offsets after the markers that open and close a thought, as far as they exist."""

    def split(length: int) -> SplitText:
        return split_thought(response_text(tokenizer, prompt, answer[:length]))

    if split(OPENING_TOKENS).thought is None:
        return ()
    start = bisect_left(range(OPENING_TOKENS), True, key=lambda n: split(n).thought is not None)
    if split(len(answer)).is_unfinished:
        return (start,)
    lengths = range(len(answer))
    return start, bisect_left(lengths, True, lo=start, key=lambda n: not split(n).is_unfinished)


def with_decisions(
    tokenizer: PreTrainedTokenizerBase, row: TokenRow, answer: Sequence[int]
) -> TokenRow:
    """Give a row its answer, and mark the first word of the thought and of the text after it."""
    decisions = set()
    for bound in thought_bounds(tokenizer, row.token_ids[: row.prompt_length], answer):
        for offset in range(bound, min(bound + MAX_DECIDING, len(answer))):
            decisions.add(offset)
            if str(tokenizer.decode([answer[offset]], skip_special_tokens=True)).strip():
                break
    return row.with_answer(answer, sorted(decisions - {0}))
