"""The shard in which one model answers the test rows, general prompts and conversations."""

import datetime
import random
from collections.abc import Sequence
from pathlib import Path

from pydantic import TypeAdapter

from megadistill.common.utils.atomic import write_atomic
from megadistill.config.data import PackagedSource, PoolConfig
from megadistill.config.matching import MatchConfig
from megadistill.data.sources import read_pool
from megadistill.evaluate.matching import reference_text, score_answer
from megadistill.evaluate.protocol import Item
from megadistill.evaluate.respondent import Reply, Respondent, open_respondent
from megadistill.inference.model_argument import ModelArgument
from megadistill.launch.workflow.shards import KnownFile, Runtime, ShardArguments, shard_function
from megadistill.recipes.checks.conversations.items import read_rows
from megadistill.recipes.checks.runner import run_checks
from megadistill.recipes.checks.suite import CheckPlan, Suite
from megadistill.recipes.pipeline.scores.measurement import Answer, Measurement

RESULT = "result.json"
_MEASUREMENT = TypeAdapter(Measurement)


class MeasureArguments(ShardArguments):
    """A model, and what it is asked."""

    model: ModelArgument
    is_base: bool
    rows: KnownFile
    domain_rows: int
    metric: MatchConfig
    general_rows: int
    general_tokens: int
    checks: CheckPlan
    """The checks, whose length limits also apply to the rows."""
    date: datetime.date | None
    gpu: Runtime[bool]


@shard_function("recipe_eval:measure")
def measure(directory: Path, arguments: MeasureArguments) -> None:
    """Write the `Measurement` of one model."""
    with open_respondent(arguments.model.served, gpu=arguments.gpu, date=arguments.date) as model:
        measurement = measure_model(model, arguments)
    write_atomic(directory / RESULT, _MEASUREMENT.dump_json(measurement).decode())


def read_measurement(directory: Path) -> Measurement:
    """Read the output of a finished `measure` shard."""
    return _MEASUREMENT.validate_json((directory / RESULT).read_bytes())


def measure_model(model: Respondent, arguments: MeasureArguments) -> Measurement:
    """Have a model answer greedily, and score its answers."""
    sizes = arguments.checks.sizes
    rows = read_rows(arguments.rows.path, arguments.domain_rows)
    general = _general_prompts(arguments.general_rows)
    questions = [(row, sizes.answer_tokens) for row in rows]
    questions += [(item, arguments.general_tokens) for item in general]
    replies = model.replies(questions, sizes.thinking_tokens)
    on_domain, on_general = replies[: len(rows)], replies[len(rows) :]
    suite = Suite(
        plan=arguments.checks,
        rows=rows,
        metric=arguments.metric,
        first_turn=on_domain,
        is_base=arguments.is_base,
    )
    checked = run_checks(model, suite)
    return Measurement(
        domain=_answers(rows, on_domain, arguments.metric),
        general=_answers(general, on_general, None),
        conversations=checked.conversations,
        refusals=checked.refusals,
    )


def _general_prompts(count: int) -> list[Item]:
    records = list(read_pool(PoolConfig(sources=[PackagedSource(name="general")]), "general"))
    random.Random(0).shuffle(records)
    return [Item.of(record, reference=None) for record in records[:count]]


def _answers(
    items: Sequence[Item], replies: Sequence[Reply], metric: MatchConfig | None
) -> tuple[Answer, ...]:
    return tuple(
        Answer(
            id=item.id,
            prompt=item.text,
            text=reply.text,
            ended=reply.ended,
            reference=reference_text(item.reference) if metric else None,
            score=score_answer(metric, reply.text, item.reference, item.text) if metric else None,
        )
        for item, reply in zip(items, replies, strict=True)
    )
