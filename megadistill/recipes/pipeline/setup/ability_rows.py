"""The prompts that `recover` adds for lost abilities, and their share of the work."""

import math
from dataclasses import dataclass
from pathlib import Path

from megadistill.recipes.pipeline.inputs.domain_items import TokenCounts

TOKEN_WEIGHTS = {
    "tool_calls": 4,
    "no_tool_calls": 2,
    "language": 3,
    "long_context": 3,
    "thinking": 3,
}
"""The abilities with a weight above 1. Their rows are long, or unlike any ordinary prompt."""
ORDINARY_WEIGHT = 6
"""The weight of the ordinary general prompts, on the same scale."""
MAX_SHARE = 1.5
"""The most tokens that all abilities get, as a multiple of the ordinary general prompts'."""


@dataclass(frozen=True, slots=True, kw_only=True)
class AbilityFile:
    """The prompts for one ability."""

    name: str
    path: Path
    count: int
    prompt_tokens: TokenCounts

    @property
    def weight(self) -> int:
        return TOKEN_WEIGHTS.get(self.name, 1)


@dataclass(frozen=True, slots=True)
class AbilityRows:
    """The prompts for all abilities. The default adds nothing."""

    files: tuple[AbilityFile, ...] = ()
    caveats: tuple[str, ...] = ()

    @property
    def count(self) -> int:
        return sum(file.count for file in self.files)

    @property
    def token_share(self) -> float:
        """The tokens of these prompts, as a multiple of those of the ordinary general prompts."""
        return min(sum(file.weight for file in self.files) / ORDINARY_WEIGHT, MAX_SHARE)

    @property
    def mean_tokens(self) -> float:
        """The mean length of a prompt."""
        return sum(file.prompt_tokens.mean * file.count / self.count for file in self.files)

    @property
    def longest(self) -> int:
        """The length of the longest prompt, in tokens."""
        return max((file.prompt_tokens.longest for file in self.files), default=0)

    def beside(self, ordinary: int) -> int:
        """Return the number of these prompts that training draws with `ordinary` general ones."""
        return math.ceil(ordinary * self.token_share / MAX_SHARE)


NO_ABILITIES = AbilityRows()
