"""The items on which candidates' abilities are compared, which leaves the probes for the test.

They are model-written, and share no wording with the probes or the training prompts.
"""

from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from itertools import islice
from pathlib import Path

from megadistill.evaluate.abilities import ABILITIES
from megadistill.evaluate.abilities.tasks import Task, TaskRandom, balanced_tasks
from megadistill.evaluate.abilities.template_files import Slots, read_templates
from megadistill.evaluate.benchmarks.probes import PROBES, task_item
from megadistill.evaluate.generating import response_row
from megadistill.evaluate.protocol import Item, Tools, user
from megadistill.evaluate.respondent import Reply, Respondent
from megadistill.evaluate.scoring import rule_score
from megadistill.inference.call_format import call_parser
from megadistill.recipes.checks.cases import Case, run_cases
from megadistill.recipes.checks.suite import Suite

MAX_ITEMS = 24
LEDGER_TOKENS = 160
"""An upper bound on the length that the long document has for each question about it."""
IN_CONVERSATIONS = ("system_prompt", "multi_turn")
"""The abilities that have no items here, because the conversation checks cover them."""
_FILE = "validation"


def validation_items(ability: str, count: int) -> list[Item]:
    """Return up to `count` items that the scorer of the ability's probe can score."""
    rng = TaskRandom(f"{_FILE}/{ability}")
    if ability == "long_context":
        tasks = _ledger_tasks(rng, count)
    else:
        templates = read_templates(_FILE)
        own = {name: one for name, one in templates.items() if name.startswith(f"{ability}.")}
        tasks = balanced_tasks(own, rng)
    return [
        task_item(ABILITIES[ability], f"{_FILE}-{ability}-{number}", template, task)
        for number, (template, task) in enumerate(islice(tasks, count))
    ]


def check_abilities(model: Respondent, suite: Suite) -> dict[str, tuple[float, ...]]:
    """Score a model on the items of each planned ability. Those that it cannot be asked score 0."""
    plan = suite.plan
    parse = None
    if any(ABILITIES[name].needs_tools for name in plan.abilities):
        with suppress(ValueError):
            parse = call_parser(model.tokenizer)
    unused = Tools(checkout=Path(), sandbox="bubblewrap")  # No probe runs code.

    def score(name: str, item: Item, reply: Reply) -> float:
        assert reply.exchange is not None
        row = response_row(item, *reply.exchange, model.tokenizer, parse if item.tools else None)
        return rule_score(PROBES[ABILITIES[name].benchmark], item, row, unused).value

    items = {name: validation_items(name, count) for name, count in plan.abilities.items()}
    cases = {
        name: [Case(item, plan.ability_tokens, partial(score, name)) for item in group]
        for name, group in items.items()
        if model.can_read(group) and (parse or not ABILITIES[name].needs_tools)
    }
    zeros = {name: (0.0,) * len(suite.part.of(group)) for name, group in items.items()}
    return zeros | run_cases(model, cases, plan.sizes.thinking_tokens, suite.part)


def _ledger_tasks(rng: TaskRandom, count: int) -> Iterator[tuple[str, Task]]:
    numbers = rng.sample(range(100, 1000), 10 * count)
    crates = {number: Slots(_FILE, rng).fill("<beast>") for number in numbers}
    ledger = " ".join(f"Crate {number} holds a carved {one}." for number, one in crates.items())
    for number in rng.sample(numbers, count):
        question = f"Which carving went into crate {number}?"
        checks = {"says": [crates[number]]}
        messages = user(f"{ledger}\n\n{question}")
        yield (
            "ledger",
            Task(messages=messages, checks=checks, example=crates[number], question=question),
        )
