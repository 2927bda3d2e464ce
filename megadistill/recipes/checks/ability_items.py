"""The items on which a study compares abilities while it tunes, instead of the probes.

They are model-written, and share no wording with the probes or the training prompts.
"""

from collections.abc import Iterator
from itertools import islice

from megadistill.evaluate.abilities import ABILITIES
from megadistill.evaluate.abilities.tasks import Task, TaskRandom, balanced_tasks
from megadistill.evaluate.abilities.template_files import Slots, read_templates
from megadistill.evaluate.benchmarks.probes import task_item
from megadistill.evaluate.protocol import Item, user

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
