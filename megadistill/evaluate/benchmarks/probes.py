"""Builds the benchmark of each ability from its templates and a scorer."""

from collections.abc import Iterator
from functools import partial
from itertools import chain, islice, zip_longest

from megadistill.evaluate.abilities import (
    ABILITIES,
    CONTEXT_TOKENS,
    MAX_ITEMS,
    PROVENANCE,
    Ability,
    computed,
    scorers,
)
from megadistill.evaluate.abilities.documents import document_tasks
from megadistill.evaluate.abilities.tasks import Task, TaskRandom, Template, balanced_tasks
from megadistill.evaluate.abilities.template_files import read_templates
from megadistill.evaluate.protocol import Benchmark, Item, ItemOptions
from megadistill.inference.requests import SamplingParams

RULES_VERSION = 5
"""Increase this after changing a scorer or a check, so that stored answers are scored again."""
_THINKING_ON = {"enable_thinking": True, "thinking": True}
"""The second variable is that of Granite 3 and DeepSeek."""


def _templates(name: str) -> dict[str, Template]:
    if name == "arithmetic":
        return computed.ARITHMETIC
    templates = read_templates(name)
    if name == "code":
        pairs = zip_longest(templates.items(), computed.PROGRAM_OUTPUTS.items())
        return dict(filter(None, chain.from_iterable(pairs)))
    return templates


def _items(ability: Ability, options: ItemOptions) -> Iterator[Item]:
    rng = TaskRandom(f"{ability.name}/{options.seed}")
    # The IDs include the options, so that results on different items are never paired.
    prefix = f"{ability.name}-{options.seed}"
    if ability.name == "long_context":
        num_tokens = options.context_tokens or CONTEXT_TOKENS
        prefix += f"-{num_tokens}"
        tasks = document_tasks(rng, num_tokens)
    else:
        tasks = balanced_tasks(_templates(ability.name), rng)
    for number, (template, task) in enumerate(islice(tasks, MAX_ITEMS)):
        yield task_item(ability, f"{prefix}-{number:03}", template, task)


def task_item(ability: Ability, item_id: str, template: str, task: Task) -> Item:
    """Turn a task into an item that the ability's benchmark can score."""
    questions = [turn["content"] for turn in task.messages if turn["role"] == "user"]
    return Item(
        id=item_id,
        messages=task.messages,
        text=task.question or questions[-1],
        reference={"checks": task.checks, "example": task.example},
        group=template,
        tools=task.tools,
        template_kwargs=_THINKING_ON if ability.needs_thinking else {},
    )


def _benchmark(ability: Ability) -> Benchmark:
    return Benchmark(
        title=f"{ability.title} (probe)",
        generate=partial(_items, ability),
        sampling=SamplingParams(max_tokens=ability.max_tokens),
        score_calls=scorers.score_calls if ability.needs_tools else None,
        score_response=None if ability.needs_tools else scorers.score_response,
        run_version=RULES_VERSION,
        remark=lambda rows, confidence: PROVENANCE,
        hint="a probe generates its items, so it needs no file",
        size=MAX_ITEMS,
    )


PROBES = {ability.benchmark: _benchmark(ability) for ability in ABILITIES.values()}
