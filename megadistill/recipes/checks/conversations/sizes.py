"""The size of the conversation checks, and a model of what they cost."""

from dataclasses import dataclass

from megadistill.recipes.checks.conversations.items import SHARING

ANSWER_LIMITS = {"style": 16, "context": 24}
"""The length limits by kind of check. The start of such an answer is enough to judge it."""
SHORT_TOKENS = 16
"""The mean length of those answers."""
MAX_ITEMS = 40
ADDED_TOKENS = 512
"""Room for our texts in a prompt, with a tool definition as chat templates render it."""
UNCACHED_TOKENS = 16
"""The mean part of a shared context that does not fill a block of the prefix cache."""
REQUEST_TOKENS = 40
"""The mean number of computed tokens in the prompt of a check that is not the domain's."""
OTHER_CHECKS = 5
MAX_DIALOGUES = 24
DIALOGUE_TURNS = 5
DIALOGUE_ROWS = 2
"""The number of user turns in a whole conversation, and how many of them are domain rows."""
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


def row_prompt_tokens(own_tokens: float, answer_tokens: float) -> float:
    """Model the computed prompt tokens of a row in a context, with its share of that context."""
    return own_tokens + UNCACHED_TOKENS + (own_tokens + answer_tokens) / SHARING
