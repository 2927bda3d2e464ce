"""The JSON form of a prompt's untyped fields, which pools, engines and rollout files all store."""

import datetime
from collections.abc import Mapping
from typing import Any

from megadistill.data.records import Record
from megadistill.types import ChatOptions, Prompt


def encode_fields(source: Prompt | Record, chat: ChatOptions) -> dict[str, Any]:
    """Return the answer's other keys, the chat options, the columns and the teachers' prompts."""
    values: dict[str, Any] = {
        "answer_fields": dict(source.answer_fields),
        "tools": chat.tools,
        "variables": dict(chat.variables),
        "date": chat.date and chat.date.isoformat(),
    }
    if chat.max_image_tokens:
        values["max_image_tokens"] = chat.max_image_tokens
    if source.columns:
        values["columns"] = dict(source.columns)
    if source.teacher_prompts:
        values["teacher_prompts"] = dict(source.teacher_prompts)
    return values


def decode_fields(values: Mapping[str, Any]) -> dict[str, Any]:
    """Invert `encode_fields`, and return keyword arguments of `Prompt`."""
    date = values["date"] and datetime.date.fromisoformat(values["date"])
    return {
        "answer_fields": values["answer_fields"],
        "chat": ChatOptions(
            tools=tuple(values["tools"]),
            variables=values["variables"],
            date=date,
            max_image_tokens=values.get("max_image_tokens"),
        ),
        "columns": values.get("columns", {}),
        "teacher_prompts": values.get("teacher_prompts", {}),
    }
