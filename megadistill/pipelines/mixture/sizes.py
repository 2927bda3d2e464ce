"""The size of a pipeline's mixture, and the modeled lengths of its rows."""

import math
from dataclasses import dataclass, replace
from typing import Self

from megadistill.data.tokens.template import TOOLS
from megadistill.pipelines.context import Context
from megadistill.pipelines.mixture.prompts import SAFETY_ABILITIES, earlier_limit
from megadistill.pipelines.mixture.recipe import ABILITIES, DOMAIN, GENERAL, SAFETY, Recipe
from megadistill.pipelines.recover.ability_files import load_templates
from megadistill.planning.estimate import Lengths
from megadistill.prepare.contexts import ROWS_PER_CONTEXT

CONTEXT_TOKENS = 20
TOOL_TOKENS = 30
DOMAIN_TURNS = 0.45
"""The mean size of a context: its own tokens, its tools' if they are shown, and its domain rows."""
ROOM_TOKENS = 768
MAX_DOMAIN_TURNS = 2
"""The room for a context's own text, and the most domain rows that it has."""
OPENING_SHARE = 0.5
SHORT_REQUEST_TOKENS = 20
"""The share of the general rows that have only an opening, and the length of their requests."""
ROWS_PER_ENGINE = 512
"""The fewest prompts for which it pays to start another engine."""


@dataclass(frozen=True, slots=True, kw_only=True)
class MixtureSizes:
    """The sizes of a mixture. They are stored, so that other hardware samples nothing again."""

    recipe: Recipe
    size: int
    """The mixture has this many times the recipe's rows."""
    engines: int

    @classmethod
    def planned(cls, context: Context, steps: int) -> Self:
        """Plan a mixture that lasts for this many steps."""
        size = steps * contexts_per_step(context)
        return cls(recipe=_recipe(context), size=size, engines=context.machine.workers)

    @property
    def counts(self) -> dict[str, int]:
        """The rows of each part."""
        return {part: self.size * rows for part, rows in self.recipe.rows.items()}

    def engines_for(self, rows: int) -> int:
        """Count the engines among which one model's rows are divided."""
        return max(1, min(self.engines, rows // ROWS_PER_ENGINE))


def contexts_per_step(context: Context) -> int:
    """Return the multiple of the recipe's rows that one step trains on."""
    domain_rows = ROWS_PER_CONTEXT * context.machine.defaults.contexts_per_step
    return math.ceil(domain_rows / Recipe().domain_rows)


def prompt_limit(context: Context) -> int:
    """Return the length limit of a prompt together with its context."""
    domain = context.domain
    exchange: float = domain.prompt_tokens.p95 - domain.prefix_tokens
    exchange += min(max(domain.answer_tokens.p95, context.response_tokens), earlier_limit(context))
    request = max(context.sizes.prompt_tokens, context.abilities.longest)
    wanted = request + ROOM_TOKENS + math.ceil(MAX_DOMAIN_TURNS * exchange)
    return min(wanted, context.machine.max_context // 2)


def row_lengths(context: Context, recipe: Recipe) -> dict[str, Lengths]:
    """Estimate the lengths of each part's rows."""
    domain = context.domain
    prefix = min(domain.prefix_tokens, context.general.prefix_tokens)
    added = CONTEXT_TOKENS + DOMAIN_TURNS * (
        domain.prompt_tokens.mean - prefix + min(domain.answer_tokens.mean, earlier_limit(context))
    )
    added += 0 if TOOLS in load_templates(context.machine)[0].ignored else TOOL_TOKENS

    def in_context(prompt: float, response: float, limit: int) -> Lengths:
        shared = prefix + added * (1 - 1 / recipe.domain_rows)
        return Lengths(
            prompt=prompt + added, response=min(response, limit), longest=limit, prefix=shared
        )

    short = prefix + SHORT_REQUEST_TOKENS
    return {
        DOMAIN: in_context(
            domain.prompt_tokens.mean, context.response_tokens, recipe.domain_tokens
        ),
        GENERAL: in_context(
            OPENING_SHARE * short + (1 - OPENING_SHARE) * context.general.prompt_tokens.mean,
            OPENING_SHARE * recipe.opening_tokens + (1 - OPENING_SHARE) * recipe.general_tokens,
            recipe.general_tokens,
        ),
        SAFETY: in_context(
            short,
            recipe.safety_tokens + context.lengths.general.mean / 2,
            recipe.safety_tokens + recipe.thought_tokens,
        ),
        ABILITIES: in_context(
            context.abilities.mean_tokens, 0.8 * recipe.ability_tokens, recipe.ability_tokens
        ),
    }


def _recipe(context: Context) -> Recipe:
    """Lengthen the default recipe's answers for GPUs and for thoughts."""
    machine, config = context.machine, context.workspace.config
    default = Recipe()
    factor = machine.defaults.fixed_answer_tokens // default.general_tokens
    thought = min(context.lengths.usual_thought, machine.defaults.response_tokens)
    room = machine.max_context // 4

    def limit(tokens: int) -> int:
        return min(config.max_tokens or factor * tokens + thought, room)

    has_abilities = any(file.name not in SAFETY_ABILITIES for file in context.abilities.files)
    ability_rows = has_abilities * context.abilities.beside(2 * default.ability_rows)
    return replace(
        default,
        safety_rows=config.refusals * default.safety_rows,
        ability_rows=ability_rows,
        domain_tokens=limit(default.domain_tokens),
        general_tokens=limit(default.general_tokens),
        opening_tokens=limit(default.opening_tokens),
        ability_tokens=limit(default.ability_tokens),
        # With less room, a refusal could not be recognized.
        safety_tokens=min(factor * default.safety_tokens, room),
        thought_tokens=min(context.lengths.usual_thought, room - 1),
    )
