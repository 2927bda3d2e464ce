"""Counts the domain's rows that a recipe's training would leave out, before any work begins."""

import logging
from collections.abc import Iterator

from megadistill.config.data import DataConfig, FileSource, PoolConfig
from megadistill.config.pipelines import SpecializeConfig
from megadistill.data.examples import ANSWER_TOO_LONG, PROMPT_TOO_LONG
from megadistill.data.pools import DroppedRowsError, EmptyPoolError, PromptPool, make_pools
from megadistill.data.rows import unused
from megadistill.models.tokenizers import load_tokenizer
from megadistill.recipes.pipeline.campaign.plan import Plan
from megadistill.recipes.pipeline.campaign.training import ROW_TOKENS, plain_tree
from megadistill.recipes.pipeline.mixture.composition import DOMAIN

log = logging.getLogger(__name__)


def check_dropped(plan: Plan) -> None:
    """Raise `DroppedRowsError` if more than `max_dropped_fraction` is lost, and report any less."""
    config, split = plan.config, plan.split
    if split is None or not (plan.method.plain or plan.method.runs):
        return
    longest = min(max(plan.context, ROW_TOKENS), plan.positions)
    limit = plan.prompt_tokens
    if plan.method.plain is not None:
        run = plain_tree(plan)
        longest = run["algorithm"]["max_tokens"]
        limit = run["data"]["max_prompt_tokens"]
    needs_answers = isinstance(config, SpecializeConfig)  # Otherwise, the specialist can answer.
    prompt, answer = split.prompt_tokens.longest, split.answer_tokens.longest
    fits = prompt <= limit and prompt + answer <= longest
    if fits and not (needs_answers and split.num_unanswered):
        return
    data = DataConfig(
        pools={DOMAIN: PoolConfig(sources=[FileSource(path=str(split.train.path))], turns="all")},
        max_prompt_tokens=limit,
        heldout_fraction=0,
        unusable=split.train.count,
        **config.model_dump(include={"date", "enable_thinking"}),
    )
    with unused.silenced():
        try:
            pool = make_pools(
                data,
                load_tokenizer(config.student),
                config.seed,
                [DOMAIN],
                max_answered=longest if split.has_answers else None,
                answered=[DOMAIN] if needs_answers else [],
            )[DOMAIN]
        except EmptyPoolError as error:
            pool = error.pool
    if not pool.dropped:
        return
    lost = pool.describe_dropped().replace("data.max_prompt_tokens", "max_prompt_tokens")
    if pool.dropped_fraction <= config.max_dropped_fraction and pool.train:
        log.warning("Training leaves out %s.", lost)
        return
    advice = " ".join(_advice(plan, pool, longest))
    raise DroppedRowsError(f"domain: training would leave out {lost}. {advice}")


def _advice(plan: Plan, pool: PromptPool, longest: int) -> Iterator[str]:
    prompt = plan.rows.prompt.longest
    if PROMPT_TOO_LONG in pool.dropped:
        remedy = f"To keep the long prompts, add max_prompt_tokens={prompt} to the command."
        if prompt > plan.prompt_room:
            remedy = f"The models' context allows {plan.prompt_room:,}, and one has {prompt:,}."
        yield f"max_prompt_tokens: found {plan.prompt_tokens}. {remedy}"
    if ANSWER_TOO_LONG in pool.dropped:
        yield (
            f"A prompt and its answer may have {longest:,} tokens. As far as the models' context "
            f"allows, answer_tokens={plan.rows.answer.longest} raises that."
        )
    if pool.train:
        yield (
            f"To train without these rows, add max_dropped_fraction={pool.needed_allowance:g} to "
            "the command."
        )
