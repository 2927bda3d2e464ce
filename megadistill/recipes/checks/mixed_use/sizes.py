"""The size of the mixed-use tasks."""

from dataclasses import dataclass

MIN_OPENING_TOKENS = 12
MAX_OPENING_TOKENS = 64
TASK_TOKENS = 64
"""The room that a task adds to the length limit of a domain answer."""


@dataclass(frozen=True, slots=True, kw_only=True)
class MixedSizes:
    """The number of items in each task, and the length limits of their answers."""

    rows: int
    answer_tokens: int
    """The length limit of a plain domain answer without a thought."""
    thinking_tokens: int
    """The length limit of any response with a thought."""
    with_reference: bool = False
    """Whether each item is also asked with its answer in the prompt."""

    @property
    def max_tokens(self) -> int:
        """The length limit of an answer to a task."""
        return self.answer_tokens + TASK_TOKENS

    @property
    def opening_tokens(self) -> int:
        """The start of a response that shows whether the model thinks."""
        return min(max(self.answer_tokens, MIN_OPENING_TOKENS), MAX_OPENING_TOKENS)
