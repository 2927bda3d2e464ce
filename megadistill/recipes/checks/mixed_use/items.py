"""Puts held-out domain questions into our own tasks."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import cache
from importlib.resources import files

from pydantic import TypeAdapter

from megadistill.config.core_yaml import read_yaml
from megadistill.config.rows import Tool, define_tool
from megadistill.evaluate.protocol import Item
from megadistill.recipes.checks.conversations import Split
from megadistill.recipes.checks.conversations.items import reference_of
from megadistill.recipes.checks.mixed_use import TASKS
from megadistill.recipes.checks.mixed_use.answer_key import AnswerKey
from megadistill.recipes.checks.mixed_use.facts import Labels

HINT = "You know the answer: {reference}\n\n{request}"
QUESTION_SHARE = 0.9
"""If fewer rows have a question mark, rows with labels are texts to classify."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Delivery:
    """A tool that delivers its argument `text`, and the value that its other argument must have."""

    name: str
    description: str
    target: str
    value: str

    @property
    def definition(self) -> Tool:
        names = [self.target, "text"]
        properties = {one: {"type": "string", "description": f"The {one}."} for one in names}
        return define_tool(self.name, self.description, properties)


@dataclass(frozen=True, slots=True, kw_only=True)
class Wording:
    """One way to set a task, and what shows that it was done."""

    request: str
    """The last turn. `{question}` is the row's, and `{subject}` is "the answer" or "the label"."""
    earlier: tuple[str, ...] = ()
    """A user's turn and its reply, which come before the request."""
    patterns: tuple[str, ...] = ()
    """Regular expressions that must all be found. They ignore case, and `^` starts any line."""
    ignored: str = ""
    """Requested words that could be mistaken for a fact."""
    json_key: str | None = None
    tool: Delivery | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class MixedItem:
    """A domain row inside a task."""

    task: str
    wording: Wording
    row: Item
    prompt: Item

    def with_hint(self) -> MixedItem:
        """Put the row's reference into the last turn."""
        text = HINT.format(reference=reference_of(self.row), request=self.prompt.text)
        messages = (*self.prompt.messages[:-1], {"role": "user", "content": text})
        return replace(self, prompt=replace(self.prompt, messages=messages, text=text))


@cache
def read_wordings(split: Split) -> dict[str, tuple[Wording, ...]]:
    """Read the model-written wordings of a split, by task. Thinking needs no wording."""
    file = files("megadistill.recipes.checks.mixed_use") / "sets" / f"{split}.yaml"
    tree = read_yaml(file.read_text(encoding="utf-8"))
    return TypeAdapter(dict[str, tuple[Wording, ...]]).validate_python(tree)


def checkable_rows(rows: Sequence[Item], key: AnswerKey) -> list[Item]:
    """Return the rows that end with a question whose answer rules can judge."""
    asked = [row for row in rows if row.messages[-1]["role"] == "user"] if key.is_applicable else []
    return [row for row in asked if key.fact(row.text, reference_of(row))]


def build_items(
    rows: Sequence[Item], key: AnswerKey, split: Split, count: int
) -> dict[str, list[MixedItem]]:
    """Return up to `count` items of each task. Each task starts at another checkable row."""
    wordings = read_wordings(split) | {"thinking": (Wording(request="{question}"),)}
    are_questions = sum("?" in row.text for row in rows) >= QUESTION_SHARE * len(rows)
    items: dict[str, list[MixedItem]] = {}
    for position, task in enumerate(TASKS):
        start = position * len(rows) // len(TASKS)
        for number, row in enumerate([*rows[start:], *rows[:start]][:count]):
            wording = wordings[task][number % len(wordings[task])]
            is_label = isinstance(key.fact(row.text, reference_of(row)), Labels)
            subject = "the label" if is_label and not are_questions else "the answer"
            prompt = replace(_prompt(row, wording, subject), id=f"{task}/{number}")
            if task == "thinking":
                prompt = with_thinking(prompt, is_on=True)
            item = MixedItem(task=task, wording=wording, row=row, prompt=prompt)
            items.setdefault(task, []).append(item)
    return items


def with_thinking(item: Item, *, is_on: bool) -> Item:
    """Turn thinking on or off, whatever the row and the config say."""
    switches = {"enable_thinking": is_on, "thinking": is_on}  # Granite 3 and DeepSeek use the last.
    return replace(item, template_kwargs={**item.template_kwargs, **switches})


def _prompt(row: Item, wording: Wording, subject: str) -> Item:
    templates = (*wording.earlier, wording.request)
    texts = [one.format(question=row.text, subject=subject) for one in templates]
    turns = [{"role": ("user", "assistant")[n % 2], "content": one} for n, one in enumerate(texts)]
    tools = (*row.tools, wording.tool.definition) if wording.tool else row.tools
    return replace(row, messages=(*row.messages[:-1], *turns), text=texts[-1], tools=tools)
