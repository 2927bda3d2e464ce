"""Decides whether mixed use and thinking are taught, and sizes the hinted teacher's answers.

The hinted teacher is the base model with the right answer in its prompt.
"""

import math
from dataclasses import dataclass

from megadistill.config.mixed_use import MixedUseConfig
from megadistill.config.pipelines import RecoverConfig
from megadistill.recipes.pipeline.mixture.composition import MIXED
from megadistill.recipes.pipeline.setup.context import Context
from megadistill.recipes.pipeline.stages.lengths import END_TOKENS
from megadistill.trainer.planning.lengths import Lengths

THINKING_SHARE = 1 / 3
"""The thinking prompts, as a share of the number of mixed prompts."""
EPOCHS = 3
"""The number of passes over the teacher's answers."""
ASSUMED_YIELD = 0.4
"""The fraction of those answers that is expected to pass the checks."""
MIN_PROMPTS = 144
WRAPPER_TOKENS = 30


def wants_tasks(context: Context) -> bool:
    """Return whether mixed use was asked for, or is the default for this work.

    It is the default only where it has been shown to win: on facts, and without thoughts.
    """
    config = context.workspace.config
    if config.mixed_use is not None:
        return config.mixed_use.enabled
    if config.keeps_voice:  # The hinted teacher writes in its own voice.
        return False
    is_proven = context.domain.knowledge is not None and not context.lengths.reasoning_room
    return is_proven and config.minutes is None and _may_teach_by_default(context)


def restores_thinking(context: Context) -> bool:
    """Return whether the base model thinks, and the specialist has stopped on domain prompts."""
    config = context.workspace.config
    if not (isinstance(config, RecoverConfig) and _may_teach_by_default(context)):
        return False
    if "thinking" in config.changed_abilities:
        return False
    is_wanted = False not in (config.domain_thinking, config.enable_thinking)
    # A template that thinks only on request shows no thoughts in the sampled lengths.
    is_lost = any(file.name == "thinking" for file in context.abilities.files)
    base_thinks = context.lengths.domain.mean > END_TOKENS or is_lost
    return is_wanted and base_thinks and not context.lengths.response_mean


def _may_teach_by_default(context: Context) -> bool:
    """Return whether this is a recovery with the default method."""
    config = context.workspace.config
    return isinstance(config, RecoverConfig) and config.method == "auto" and config.start is None


@dataclass(frozen=True, slots=True)
class HintedAmounts:
    """The amount of work, which follows from the settings and the kind of device."""

    context: Context

    @property
    def config(self) -> MixedUseConfig:
        return self.context.workspace.config.mixed_use or MixedUseConfig()

    def prompts(self, part: str, draws: int) -> int:
        """Count the prompts to ask the teacher, if a run `draws` this many rows of a part."""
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
        """The length limit of the teacher's thought."""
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
