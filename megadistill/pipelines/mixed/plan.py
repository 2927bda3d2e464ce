"""The number and length of the answers that the hinted teacher writes."""

import math
from dataclasses import dataclass

from megadistill.config.mixed_use import MixedUseConfig
from megadistill.pipelines.mixture.recipe import MIXED
from megadistill.pipelines.workspace.context import Context
from megadistill.planning.estimate import Lengths

THINKING_SHARE = 1 / 3
"""The thinking prompts, as a share of the number of mixed prompts."""
EPOCHS = 3
ASSUMED_YIELD = 0.4
"""The passes over the teacher's answers, and the share of them that is expected to pass."""
MIN_PROMPTS = 144
WRAPPER_TOKENS = 30


@dataclass(frozen=True, slots=True)
class MixedPlan:
    """The amount of work, which follows from the settings and the kind of device."""

    context: Context

    @property
    def config(self) -> MixedUseConfig:
        return self.context.workspace.config.mixed_use or MixedUseConfig()

    def prompts(self, part: str, draws: int) -> int:
        """Return the prompts that the teacher answers for a part, of which a run `draws` rows."""
        share = 1 if part == MIXED else THINKING_SHARE
        if self.config.prompts:
            return round(share * self.config.prompts)
        wanted = max(MIN_PROMPTS, math.ceil(draws / EPOCHS / ASSUMED_YIELD))
        return min(wanted, round(share * self.context.machine.defaults.mixed_prompts))

    @property
    def answer_tokens(self) -> int:
        """The length limit of an answer to a mixed prompt, without its thought."""
        context = self.context
        defaults = context.machine.defaults
        reference = min(context.domain.answer_tokens.p95, defaults.max_answer_tokens)
        wanted = context.workspace.config.max_tokens or reference + defaults.mixed_answer_tokens
        return min(wanted, context.machine.max_context // 8)

    @property
    def thought_tokens(self) -> int:
        """The room for the teacher's thought."""
        lengths = self.context.lengths
        limit = max(lengths.domain.limit, lengths.general.limit, lengths.reasoning.limit)
        return min(limit, self.context.machine.max_context // 2 - self.answer_tokens - 1)

    @property
    def lengths(self) -> Lengths:
        """The lengths of a hinted prompt and its response."""
        domain = self.context.domain
        thought = min(self.context.lengths.usual_thought / 2, self.thought_tokens)
        response = 0.6 * self.answer_tokens + thought
        return Lengths(
            prompt=domain.prompt_tokens.mean + domain.answer_tokens.mean + WRAPPER_TOKENS,
            response=response,
            answer=response,
            longest=self.answer_tokens + self.thought_tokens,
        )
