"""The choices and caveats in the report of `specialize`."""

import os
from collections.abc import Iterator
from pathlib import Path
from statistics import fmean

from megadistill.config.data import FileSource
from megadistill.data.records import Record
from megadistill.data.sources import source_records
from megadistill.data.tokens.controls import UnreadableTextError
from megadistill.data.tokens.direct_answers import direct_text, thinking_off
from megadistill.data.tokens.tokenizer import chat_options, generation_ids
from megadistill.models.tokenizers import load_tokenizer
from megadistill.recipes.pipeline.mixture.sizes import contexts_per_step
from megadistill.recipes.pipeline.plain_runs.settings import (
    answered_count,
    row_limit,
    turns_per_row,
)
from megadistill.recipes.pipeline.report.outcome import best_model_setting
from megadistill.recipes.pipeline.scores.findings import Candidate, Choice
from megadistill.recipes.pipeline.setup.context import Context
from megadistill.recipes.pipeline.sizing.plan import Plan

INSPECTED_ROWS = 16
NO_REFUSALS = (
    "{} is a baseline that trains no refusals of harmful requests. The default method trains them."
)
OTHER_MODE = (
    "Answers without a thought are trained with thinking off, which teaches no empty thought. The "
    "model is scored with thinking on, where it may show less of what it learned, and plain SFT "
    "can still stop its thinking. If you will use it with thinking off, choose another --output "
    "and add enable_thinking=false."
)


def checkpoint_choice(method: str, candidate: Candidate, root: Path) -> Choice:
    """Say which of a method's models was tested, and where it is."""
    return Choice(
        setting=best_model_setting(method),
        value=os.path.relpath(candidate.path, root),
        reason="The path is relative to the output directory.",
    )


def plan_caveats(context: Context, plan: Plan) -> Iterator[str]:
    """Yield the warnings that are known before any training."""
    yield from length_caveats(context, plan)
    if validates_in_another_mode(context):
        yield OTHER_MODE


def length_caveats(context: Context, plan: Plan) -> Iterator[str]:
    """Yield caveats about the rows and answers that the limits on length and time leave out."""
    answers = context.domain.answer_tokens
    limit = row_limit(context)
    if context.longest_prompt + answers.longest > limit:
        yield (
            "Some rows may be too long to train on. A prompt may have "
            f"{plan.sizes.prompt_tokens:,} tokens, and {limit:,} with its answer. A longer chat "
            "loses its oldest turns, and a row that is still too long is left out."
        )
    seen = examples_seen(context, plan)
    if context.domain.knowledge and 0 < seen < (rows := answered_count(context)):
        yield (
            f"Training sees about {seen:,} of the {rows:,} rows, and cannot teach the facts of "
            "the others, on which the models are also scored. Raise --minutes or `steps`."
        )
    if not measures_whole_answers(context):
        yield (
            f"Only the first {plan.sizes.answer_tokens:,} tokens of each answer are scored, and "
            "many references are longer. Whether a model ends its answers was not checked."
        )


def examples_seen(context: Context, plan: Plan) -> int:
    """Count the domain rows that the plan's first run is expected to draw."""
    if (run := next(iter(plan.runs.values()), None)) is None:
        return 0
    if run.batch_size or plan.mixture is None:
        return run.steps * run.batch_size
    turns = run.steps * plan.mixture.recipe.domain_rows * contexts_per_step(context)
    return round(turns / turns_per_row(context))


def validates_in_another_mode(context: Context) -> bool:
    """Return whether most answers are trained with thinking off, but scored with thinking on."""
    config = context.workspace.config
    tokenizer = load_tokenizer(config.base)

    def is_switched(row: Record) -> bool:
        if direct_text(row.conversation[-1]) is None:
            return False
        scored = chat_options(row, config.enable_thinking, config.date)
        try:
            trained_ids = generation_ids(row.messages, tokenizer, thinking_off(scored))
            return trained_ids != generation_ids(row.messages, tokenizer, scored)
        except UnreadableTextError:  # A template may refuse to turn thinking off.
            return False

    source = FileSource(path=str(context.domain.validation.path), limit=INSPECTED_ROWS)
    return fmean(map(is_switched, source_records(source))) > 0.5


def measures_whole_answers(context: Context) -> bool:
    """Return whether nearly all references fit in the length limit of a measured answer."""
    return context.sizes.answer_tokens >= context.domain.answer_tokens.p95
