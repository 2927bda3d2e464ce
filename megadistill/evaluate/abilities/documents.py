"""The long-context probe's documents: facts spread evenly through filler sentences."""

from collections.abc import Iterator

from megadistill.evaluate.abilities.tasks import Task, TaskRandom
from megadistill.evaluate.abilities.template_files import Slots, read_file
from megadistill.evaluate.protocol import user

CHARACTERS_PER_TOKEN = 4.5
"""Items cannot depend on a tokenizer, because all compared models must get the same ones."""
_FILE = "long_context"


def document_tasks(rng: TaskRandom, num_tokens: int) -> Iterator[tuple[str, Task]]:
    """Yield tasks with their template's name. The questions on one document are consecutive."""
    file = read_file(_FILE)
    while True:
        slots = Slots(_FILE, rng)
        document = _document(slots.fill(file["facts"]), rng, num_tokens)
        for name, template in slots.fill(file["questions"]).items():
            task = Task(
                messages=user(f"{document}\n\nAccording to the log above, {template['ask']}"),
                checks={key: value for key, value in template.items() if key != "ask"},
                example=f"It is {template['says'][0]}.",
                question=f"According to the log above, {template['ask']}",
            )
            yield name, task


def _document(facts: list[str], rng: TaskRandom, num_tokens: int) -> str:
    """Write one paragraph around each fact, in a random order."""
    fillers = read_file(_FILE)["fillers"]
    paragraphs = [[fact] for fact in rng.sample(facts, len(facts))]
    length = sum(map(len, facts))
    while length < num_tokens * CHARACTERS_PER_TOKEN:
        sentence = Slots(_FILE, rng).fill(rng.draw("fillers", fillers))
        paragraph = min(paragraphs, key=len)
        paragraph.insert(rng.randint(0, len(paragraph)), sentence)
        length += len(sentence) + 1
    return "\n\n".join(["Here is the log of a country estate.", *map(" ".join, paragraphs)])
