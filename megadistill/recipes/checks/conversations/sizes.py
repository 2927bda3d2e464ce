"""The size of the conversation checks."""

from dataclasses import dataclass

ANSWER_LIMITS = {"style": 16, "context": 24}
"""The length limits by kind of check. The start of such an answer is enough to judge it."""
MAX_ITEMS = 40
ADDED_TOKENS = 512
"""Room for our texts in a prompt, with a tool definition as chat templates render it."""
MAX_DIALOGUES = 24
DIALOGUE_ROWS = 2
"""The number of user turns in a whole conversation that are domain rows."""
DIALOGUE_TOKENS = 40
"""The length limit of an ordinary reply in a whole conversation, which leaves it room to drift."""


@dataclass(frozen=True, slots=True, kw_only=True)
class CheckSizes:
    """The number of conversations, and the length limits of their answers."""

    domain_rows: int
    """The number of rows that are asked in each context."""
    items: int
    """The maximum number of items in each of the other checks."""
    answer_tokens: int
    """The length limit of a domain answer without a thought."""
    thinking_tokens: int = 0
    """The length limit of any response with a thought."""

    def context(self, prompt_tokens: int) -> int:
        """Return the context length for rows whose prompts have up to `prompt_tokens`."""
        response = max(self.answer_tokens, self.thinking_tokens, *ANSWER_LIMITS.values())
        return 2 * prompt_tokens + self.answer_tokens + ADDED_TOKENS + response
