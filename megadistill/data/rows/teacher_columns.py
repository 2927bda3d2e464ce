"""Reads the columns that a `teacher_context` names: whole prompts, and texts for a template."""

import re
from collections.abc import Collection
from typing import Any

from megadistill.config.data import RowsSource
from megadistill.config.rows import RowConfig, TeacherPrompt, field_names
from megadistill.config.teacher_context import column_name
from megadistill.data.readers.files import BadRowError, Row
from megadistill.data.readers.literals import parsed
from megadistill.data.readers.raw_rows import match_fields
from megadistill.data.rows.cells import Cells, as_text, has_keys, is_blank, json_value
from megadistill.data.rows.chats import is_dialogue, read_turns, split_turns
from megadistill.data.rows.conversion import pads_objects
from megadistill.data.rows.tool_calls import read_tools

_EXPECTED = "expected an object with `messages` and optionally `tools`, a list of turns, or text"
_CHAT_START = re.compile(r"""\s*(\{\s*["']messages|\[\s*\{\s*["']role)["']\s*:""")
_PROMPT_SETTINGS = ("prompt", "messages", "question", "instruction", "instruction_input", "context")
_ANSWER_SETTINGS = ("answer", "output", "options")


def hidden_from_student(
    fields: RowConfig | RowsSource, names: Collection[str]
) -> RowConfig | RowsSource:
    """Ignore the teachers' columns when reading the student's prompt, unless a setting names one.

    Layout detection would otherwise show the student a column with a name such as `system`.
    """
    settings = fields.model_dump(
        include={*_PROMPT_SETTINGS, *_ANSWER_SETTINGS}, exclude_defaults=True
    )
    named = field_names(*settings.values())
    hidden = [name for name in map(column_name, names) if name not in named]
    return fields.model_copy(update={"ignore": (*fields.ignore, *hidden)})


def read_teacher_prompts(row: Row, names: Collection[str]) -> dict[str, TeacherPrompt]:
    """Read those of the named columns that have a value. Raises `BadRowError` with the location."""
    cells = Cells(
        match_fields(row.values, map(column_name, names)), is_padded=pads_objects(row.source)
    )
    try:
        return {name: prompt for name in names if (prompt := _read(cells, name)) is not None}
    except BadRowError as error:
        raise error.at(row.place) from None


def _read(cells: Cells, key: str) -> TeacherPrompt | None:
    name = column_name(key)
    value = cells.peek(name)
    if is_blank(value):
        return None
    if key == name:
        return _read_prompt(value, name, cells)
    return _read_text(value, name, cells) or None


def _read_text(value: Any, name: str, cells: Cells) -> str:
    """Write a value as TRL's SDFT writes a `privileged_context`."""
    if not isinstance(value, list | dict):
        return as_text(value, name)
    value = json_value(value, is_padded=cells.is_padded)
    if isinstance(value, list) and any(has_keys(item, "content") for item in value):
        return "\n".join(filter(None, (_message_text(item, name) for item in value)))
    return str(value) if value else ""


def _message_text(message: Any, name: str) -> str:
    content = message.get("content") if isinstance(message, dict) else message
    if not isinstance(content, list):
        return "" if content is None else str(content)
    texts = [part.get("text") if isinstance(part, dict) else part for part in content]
    if None in texts:
        raise BadRowError("not_text", f"has a message in {name!r} with a part that is not text")
    return " ".join(map(str, texts))


def _read_prompt(value: Any, name: str, cells: Cells) -> TeacherPrompt | None:
    if isinstance(value, str):  # A table cell holds a chat as JSON text.
        structure = parsed(value)
        if has_keys(structure, "messages") or is_dialogue(structure):
            value = structure
        elif _CHAT_START.match(value):
            raise BadRowError("bad_messages", f"has a malformed chat in {name!r}, {_EXPECTED}")
        else:
            return value
    if isinstance(value, list):
        value = {"messages": value}
    if not isinstance(value, dict):
        raise BadRowError("bad_messages", f"has {str(value)[:40]} in {name!r}, {_EXPECTED}")
    given = {key: item for key, item in value.items() if item is not None}
    return _read_chat(given, name, cells) if given else None


def _read_chat(value: dict[str, Any], name: str, cells: Cells) -> TeacherPrompt:
    if unknown := sorted(map(str, value.keys() - {"messages", "tools"})):
        raise BadRowError("bad_messages", f"has the key {unknown[0]!r} in {name!r}, {_EXPECTED}")
    turns = read_turns(value.get("messages"), name, cells)
    if turns and turns[-1]["role"] == "assistant":
        why = f"has a prompt in {name!r} that ends with an assistant turn. Leave out the answer"
        raise BadRowError("bad_messages", why)
    messages, _, _ = split_turns(turns, name, is_open=True)
    given = value.get("tools")
    tools = () if is_blank(given) else read_tools(given, name, is_padded=cells.is_padded)
    return {"messages": list(messages), "tools": list(tools)}
