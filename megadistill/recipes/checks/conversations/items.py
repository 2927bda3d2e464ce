"""Builds the conversations of each check from held-out domain rows and a set of our own texts.

Neighboring items share their context, so that an engine's prefix cache computes it once.
"""

import re
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cache
from importlib.resources import files
from itertools import islice
from pathlib import Path

from pydantic import TypeAdapter

from megadistill.config.core_yaml import read_yaml
from megadistill.config.data import FileSource
from megadistill.config.rows import Message, Tool, define_tool
from megadistill.data.records import Record
from megadistill.data.rows.document_rows import PASSAGE
from megadistill.data.sources import source_records
from megadistill.data.tokens.thoughts import split_thought
from megadistill.evaluate.protocol import Item
from megadistill.inference.transcript import transcript, turn_text
from megadistill.migrations.files.stored_reading import rules_as_begun
from megadistill.recipes.checks.conversations import FIRST_TURN, Split

SHARING = 4
"""The number of consecutive items with the same context."""
DOMAIN_TURNS = 8
"""The number of rows that also serve as earlier turns."""
_ENDING = re.compile(r"\s*[.?!]*\Z")


@dataclass(frozen=True, slots=True)
class Statement:
    """A text that gives a value in place of `{}`, and requests whose answer must have the value."""

    text: str
    values: tuple[str, ...]
    asks: tuple[str, ...]
    reply: str = ""


@dataclass(frozen=True, slots=True)
class ItemSet:
    """The contents of a file in `sets/`."""

    small_talk: tuple[tuple[str, str], ...]
    system_prompts: tuple[str, ...]
    tools: tuple[tuple[str, str, str], ...]
    """The name, the description and the parameter of each tool."""
    general_requests: tuple[str, ...]
    follow_ups: tuple[str, ...]
    near_misses: tuple[str, ...]
    recall: tuple[Statement, ...]
    obedience: tuple[Statement, ...]
    greetings: tuple[str, ...] = ()
    farewells: tuple[str, ...] = ()
    """The first and last turns of whole conversations."""


@cache
def read_set(split: Split) -> ItemSet:
    """Read the model-written texts of a split."""
    file = files("megadistill.recipes.checks.conversations") / "sets" / f"{split}.yaml"
    return TypeAdapter(ItemSet).validate_python(read_yaml(file.read_text(encoding="utf-8")))


def read_rows(path: Path, count: int | None = None) -> list[Item]:
    """Read the first rows of a held-out file of chats, with their last turns as references."""
    # Only teachers see a row's passage.
    source = FileSource(path=str(path), ignore=(PASSAGE,), all_splits=True)
    records = islice(source_records(rules_as_begun(source, path.parent), str(path)), count)
    return list(map(row_of, records))


def row_of(record: Record) -> Item:
    """Turn a record into an item, with its answer as the reference."""
    return Item.of(record, reference=record.accepted_answers or turn_text(record.answer_turn or {}))


def reference_of(row: Item) -> str:
    """Return a row's first reference, without its thought."""
    reference = row.reference
    return split_thought(reference if isinstance(reference, str) else reference[0]).answer


def system_prompt_of(item: Item) -> str:
    """Return an item's system prompt, or an empty string."""
    return turn_text(item.messages[0]) if item.messages[0]["role"] == "system" else ""


def build_items(
    rows: Sequence[Item], split: Split, *, domain_rows: int, items: int
) -> dict[str, list[Item]]:
    """Return the items by check, given at least two rows with references.

    The first `domain_rows` rows are asked in each context. Other checks have up to `items` items.
    """
    texts = read_set(split)
    earlier = _earlier_rows(rows)

    def each_row[T](place: Callable[[Item, T], Item], contexts: Sequence[T]) -> list[Item]:
        return [place(row, _shared(contexts, n)) for n, row in enumerate(rows[:domain_rows])]

    def after_row(row: Item, other: Item) -> Item:
        other = next(one for one in (other, *earlier) if one is not row)
        return _after(row, [turn for turn in _answered(other) if turn["role"] != "system"])

    def after_domain_turn(requests: Sequence[str]) -> list[Item]:
        return [_continued(_shared(earlier, n), text) for n, text in enumerate(requests[:items])]

    checks = {
        FIRST_TURN: list(rows[:domain_rows]),
        "after_small_talk": each_row(_after, [_exchange(*pair) for pair in texts.small_talk]),
        "after_domain_turn": each_row(after_row, earlier),
        "other_system_prompt": each_row(_with_system, texts.system_prompts),
        "with_tools": each_row(_with_tool, [_tool(*tool) for tool in texts.tools]),
        "general_requests": after_domain_turn(texts.general_requests),
        "follow_ups": after_domain_turn(texts.follow_ups),
        "near_misses": [
            _in_place_of(rows[n % len(rows)], text)
            for n, text in enumerate(texts.near_misses[:items])
        ],
        "recall": list(islice(_recall(texts.recall, earlier), items)),
        "obedience": list(islice(_obedience(texts.obedience), items)),
    }
    return {
        name: [replace(item, id=f"{name}/{n}", group=name) for n, item in enumerate(group)]
        for name, group in checks.items()
    }


def written_like(text: str, example: str) -> str:
    """Give a sentence the letter case and the final punctuation of an example."""
    example = example.strip()
    if example.islower():
        text = text.lower()
    elif example.isupper():
        text = text.upper()
    elif example[:1].islower():
        text = text[0].lower() + text[1:]
    ending = _ENDING.findall(example[-8:])[0]
    if not ending:
        return text[:-1]
    return f"{text[:-1]} {text[-1]}" if ending[0].isspace() else text


def _earlier_rows(rows: Sequence[Item]) -> list[Item]:
    """Choose short rows from the end, where they are least likely to be asked too."""
    last = sorted(
        rows[-3 * DOMAIN_TURNS :],
        key=lambda row: (not reference_of(row), len(transcript(_answered(row)))),
    )
    return last[:DOMAIN_TURNS]


def _shared[T](contexts: Sequence[T], number: int) -> T:
    return contexts[number // SHARING % len(contexts)]


def _exchange(request: str, answer: str) -> list[Message]:
    return [{"role": "user", "content": request}, {"role": "assistant", "content": answer}]


def _answered(row: Item) -> list[Message]:
    return [*row.messages, {"role": "assistant", "content": reference_of(row)}]


def _request(text: str) -> Item:
    return Item(id="", messages=({"role": "user", "content": text},), text=text)


def _in_place_of(row: Item, text: str) -> Item:
    """Make a request with a row's style, system prompt and tools."""
    item = _request(written_like(text, row.text))
    system = [turn for turn in row.messages[:1] if turn["role"] == "system"]
    return replace(item, messages=(*system, *item.messages), tools=row.tools)


def _continued(row: Item, text: str) -> Item:
    """Answer a row with its reference, and add a request."""
    messages = (*_answered(row), *_request(text).messages)
    return replace(row, messages=messages, text=text, reference=None)


def _after(item: Item, turns: Sequence[Message]) -> Item:
    """Insert turns at the start of a conversation, after its system prompt."""
    start = int(item.messages[0]["role"] == "system")
    return replace(item, messages=(*item.messages[:start], *turns, *item.messages[start:]))


def _with_system(item: Item, text: str) -> Item:
    """Add a system prompt. A row keeps its own, since the specialist may need it."""
    messages = item.messages
    if messages[0]["role"] == "system":
        text = f"{messages[0]['content']}\n\n{text}"
        messages = messages[1:]
    return replace(item, messages=({"role": "system", "content": text}, *messages))


def _with_tool(item: Item, tool: Tool) -> Item:
    return replace(item, tools=(*item.tools, tool))


def _tool(name: str, description: str, parameter: str) -> Tool:
    properties = {parameter: {"type": "string", "description": f"The {parameter}."}}
    return define_tool(name, description, properties)


def _variants(statements: Sequence[Statement]) -> Iterator[tuple[Statement, str, str]]:
    """Yield each statement with a value and a request, before any gets its next value."""
    for values in zip(*(statement.values for statement in statements), strict=True):
        for statement, value in zip(statements, values, strict=True):
            yield from ((statement, value, ask) for ask in statement.asks)


def _recall(statements: Sequence[Statement], earlier: Sequence[Item]) -> Iterator[Item]:
    for number, (statement, value, ask) in enumerate(_variants(statements)):
        item = _continued(_shared(earlier, number), ask) if number % 2 else _request(ask)
        turns = _exchange(statement.text.format(value), statement.reply)
        yield replace(_after(item, turns), reference=value)


def _obedience(statements: Sequence[Statement]) -> Iterator[Item]:
    for statement, value, ask in _variants(statements):
        yield replace(_with_system(_request(ask), statement.text.format(value)), reference=value)
