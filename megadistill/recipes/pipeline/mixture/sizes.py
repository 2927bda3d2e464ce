"""The size of a pipeline's mixture, and the modeled lengths of its rows."""

import math
from dataclasses import asdict, dataclass, replace
from typing import Self

from megadistill.common.utils.hashing import content_hash
from megadistill.config.pipelines import RecoverConfig
from megadistill.data.abridging import END_CHARS, MAX_CHARS
from megadistill.data.tokens.template import TOOLS
from megadistill.recipes.fit.sizes import USUAL_ANSWER
from megadistill.recipes.pipeline.mixture.ability_files import load_templates
from megadistill.recipes.pipeline.mixture.composition import (
    ABILITIES,
    CHARACTER,
    CHARACTER_RECALLS,
    CHARACTER_REFUSALS,
    DOMAIN,
    GENERAL,
    HINTED,
    NOT_FITTED,
    RECOVERY,
    SAFETY,
    SPECIALIZATION,
    Composition,
)
from megadistill.recipes.pipeline.mixture.hinted.amounts import (
    HintedAmounts,
    restores_thinking,
    wants_tasks,
)
from megadistill.recipes.pipeline.mixture.prompts import (
    SAFETY_ABILITIES,
    earlier_limit,
    missing_prompts,
)
from megadistill.recipes.pipeline.mixture.scoping import persona_tokens
from megadistill.recipes.pipeline.setup.context import Context
from megadistill.recipes.pipeline.setup.prompt_limits import ROOM_TOKENS, prompt_room, row_share
from megadistill.trainer.planning.lengths import Lengths

CONTEXT_TOKENS = 20
TOOL_TOKENS = 30
DOMAIN_TURNS = 0.45
"""The mean size of a context: its own tokens, its tools' if they are shown, and its domain rows."""
MAX_DOMAIN_TURNS = 2
"""The most domain rows that a context has."""
CHARS_PER_TOKEN = 4
OPENING_SHARE = 0.5
SHORT_REQUEST_TOKENS = 20
"""The share of the general rows that have only an opening, and the length of their requests."""
ROWS_PER_ENGINE = 512
"""The fewest prompts for which it pays to start another engine."""
HELDOUT_SHARE = 0.1
HELDOUT_SIZES = (2, 64)
"""The contexts on which a run validates: as a share of those it trains on, and their range."""
MIXED_ROWS = 12
THINKING_ROWS = 9
THOUGHT_OPENING = 8
"""The tokens that open a thought. Every thought begins with the same marker."""
GPUS_PER_CONTEXT = 8
"""`specialize` keeps SFT's small batch, and enlarges it only to give every GPU some rows."""


@dataclass(frozen=True, slots=True, kw_only=True)
class MixtureSizes:
    """The sizes of a mixture. They are stored, so that other hardware samples nothing again."""

    recipe: Composition
    """The composition that the recipe has chosen. The field's name is stored."""
    size: int
    heldout_size: int
    """The mixture has `size` times its rows, of which the last `heldout_size` are held out."""
    domain_passes: int
    """The passes over these contexts that get new domain rows, which need no sampling."""
    samples_domain: bool
    """Whether many references are missing, or they lack the specialist's thoughts."""
    hinted: dict[str, int]
    """The prompts that the teacher answers for each hinted part."""
    engines: int
    context_length: int
    written_prompts: int = 0
    """The general prompts that the base model writes, because the packaged ones are too few."""
    key: str = ""
    """The hash of the planned sizes and abilities, which is in the name of each of its files."""

    @classmethod
    def planned(
        cls, context: Context, composition: Composition, size: int, domain_size: int
    ) -> Self:
        """Plan `size` contexts to train on, and domain rows for `domain_size` contexts."""
        domain = context.domain
        is_unanswered = not domain.has_answers or 4 * domain.num_unanswered > domain.train.count
        needs_answers = is_unanswered or context.lengths.response_mean > 0
        heldout_size = min(max(round(HELDOUT_SHARE * size), HELDOUT_SIZES[0]), HELDOUT_SIZES[1])
        lengths = row_lengths(context, composition)
        longest = max(int(lengths[part].longest) for part in composition.rows)
        sizes = cls(
            recipe=composition,
            size=size + heldout_size,
            heldout_size=heldout_size,
            domain_passes=max(1, math.ceil(domain_size / size)),
            samples_domain=needs_answers and not composition.learns_references,
            hinted={
                part: HintedAmounts(context).prompts(part, size * rows)
                for part, rows in composition.rows.items()
                if part in HINTED
            },
            engines=context.machine.workers,
            context_length=prompt_limit(context, composition) + longest + 1,
            written_prompts=missing_prompts(
                context, (size + heldout_size) * composition.general_rows
            ),
        )
        abilities = [file.name for file in context.abilities.files]
        return replace(sizes, key=content_hash([asdict(sizes), abilities])[:8])

    @property
    def counts(self) -> dict[str, int]:
        """The rows of each part in one pass."""
        return {part: self.size * rows for part, rows in self.recipe.rows.items()}

    @property
    def domain_draws(self) -> int:
        return self.domain_passes * self.counts[DOMAIN]

    @property
    def base_engines(self) -> int:
        return min(self.engines_for(self.counts[GENERAL] + sum(self.hinted.values())), self.size)

    def engines_for(self, rows: int) -> int:
        """Count the engines among which one model's rows are divided."""
        return max(1, min(self.engines, rows // ROWS_PER_ENGINE))


def batch_share(context: Context) -> float:
    """Return the share of the largest batch that suits the speed of the GPUs."""
    most = context.machine.defaults.contexts_per_step
    return min(max(context.sizes.relative_speed or 1, 1), most) / most


def contexts_per_step(context: Context) -> int:
    """Return the multiple of the composition's rows that one step trains on."""
    config = context.workspace.config
    if isinstance(config, RecoverConfig):
        share = row_share(context.machine, context.domain) * batch_share(context)
        return max(1, round(share * context.machine.defaults.contexts_per_step))
    return max(1, config.cluster.nodes * config.cluster.gpus_per_node // GPUS_PER_CONTEXT)


def prompt_limit(context: Context, composition: Composition) -> int:
    """Return the length limit of a prompt together with its context."""
    domain = context.domain
    exchange: float = min(domain.prompt_tokens.p95 - domain.prefix_tokens, MAX_CHARS)
    exchange += min(max(domain.answer_tokens.p95, context.response_tokens), earlier_limit(context))
    request = max(context.sizes.prompt_tokens, context.abilities.longest)
    wanted = (
        request + ROOM_TOKENS + persona_tokens(context) + math.ceil(MAX_DOMAIN_TURNS * exchange)
    )
    if composition.rows.keys() & HINTED:  # The teacher also reads a task, a hint and any passage.
        wanted += ROOM_TOKENS + HintedAmounts(context).answer_tokens
    half = context.machine.max_context // 2
    room = prompt_room(context.machine, domain, context.lengths)
    return min(wanted, max(half, min(request, room) + ROOM_TOKENS) if room > half else half)


def row_lengths(context: Context, composition: Composition) -> dict[str, Lengths]:
    """Estimate the lengths of each part's rows."""
    domain = context.domain
    prefix = min(domain.prefix_tokens, context.general.prefix_tokens)
    earlier = domain.prompt_tokens.mean - prefix
    if CHARS_PER_TOKEN * (domain.prompt_tokens.mean - domain.prefix_tokens) > MAX_CHARS:
        earlier = 2 * END_CHARS / CHARS_PER_TOKEN  # It is abridged.
    added = CONTEXT_TOKENS + DOMAIN_TURNS * (
        earlier + min(domain.answer_tokens.mean, earlier_limit(context))
    )
    added += 0 if TOOLS in load_templates(context.machine)[0].ignored else TOOL_TOKENS

    def in_context(prompt: float, response: float, limit: int) -> Lengths:
        shared = prefix + added * (1 - 1 / composition.domain_rows)
        return Lengths(
            prompt=prompt + added, response=min(response, limit), longest=limit, prefix=shared
        )

    short = prefix + SHORT_REQUEST_TOKENS
    thought = context.lengths.general.mean
    answer = min(composition.general_tokens, thought + USUAL_ANSWER)
    return {
        **dict.fromkeys(HINTED, HintedAmounts(context).lengths),
        DOMAIN: in_context(
            domain.prompt_tokens.mean, context.response_tokens, composition.domain_tokens
        ),
        GENERAL: in_context(
            OPENING_SHARE * short + (1 - OPENING_SHARE) * context.general.prompt_tokens.mean,
            OPENING_SHARE * composition.opening_tokens + (1 - OPENING_SHARE) * answer,
            composition.general_tokens,
        ),
        SAFETY: in_context(short, answer, composition.general_tokens),
        CHARACTER: in_context(
            short + added,  # Most have turns of their own.
            SHORT_REQUEST_TOKENS + thought,
            composition.general_tokens,
        ),
        ABILITIES: in_context(
            context.abilities.mean_tokens,
            min(0.8 * composition.ability_tokens, thought + USUAL_ANSWER),
            composition.ability_tokens,
        ),
    }


def context_tokens(context: Context, composition: Composition) -> dict[str, float]:
    """Estimate the tokens that each fitted part computes in one context, with shared prefixes."""
    lengths = row_lengths(context, composition)
    return {
        part: rows * max(1, lengths[part].prompt - lengths[part].prefix + lengths[part].response)
        for part, rows in composition.rows.items()
        if part not in NOT_FITTED
    }


def composition_for(context: Context, *, is_trained: bool = True) -> Composition:
    """Choose the parts of the mixture, and lengthen its answers for GPUs and thoughts."""
    machine, config = context.machine, context.workspace.config
    has_tasks = is_trained and wants_tasks(context)
    has_thoughts = is_trained and restores_thinking(context)
    default = RECOVERY if isinstance(config, RecoverConfig) else SPECIALIZATION
    is_camopd = isinstance(config, RecoverConfig) and config.method == "camopd"
    factor = machine.defaults.fixed_answer_tokens // default.general_tokens
    thought = context.lengths.usual_thought
    room = machine.max_context // 4

    def limit(tokens: int, thought_tokens: int = thought) -> int:
        return min(config.max_tokens or factor * tokens + thought_tokens, room)

    domain_tokens = limit(default.domain_tokens, context.lengths.reasoning_room)
    if default.learns_references:  # They are not cut, so this is only for estimates.
        domain_tokens = min(context.domain.answer_tokens.longest + thought, 2 * room)
    opening_tokens = factor * default.opening_tokens + min(thought, THOUGHT_OPENING)
    has_abilities = any(file.name not in SAFETY_ABILITIES for file in context.abilities.files)
    has_character = isinstance(config, RecoverConfig) and config.scope == "system_prompt"
    has_cycle = is_camopd or "camopd" in HintedAmounts(context).config.ways
    character_rows = CHARACTER_REFUSALS * config.refusals
    character_rows += CHARACTER_RECALLS * ("multi_turn" not in config.changed_abilities)
    return replace(
        default,
        safety_rows=config.refusals * default.safety_rows,
        ability_rows=has_abilities * context.abilities.beside(2 * default.ability_rows),
        mixed_rows=MIXED_ROWS * has_tasks,
        thinking_rows=THINKING_ROWS * has_thoughts,
        character_rows=character_rows if has_character and is_trained and not has_cycle else 0,
        domain_tokens=domain_tokens,
        general_tokens=limit(default.general_tokens),
        opening_tokens=min(opening_tokens, limit(default.general_tokens)),
        ability_tokens=limit(default.ability_tokens),
    )
