"""Recognizes rows that a config excludes, and prompts that are only placeholders."""

import json
import unicodedata

from megadistill.config.prepare import RowFilterConfig
from megadistill.data.readers.files import BadRowError, Row
from megadistill.data.records import Record
from megadistill.data.rows.field_names import filter_values

PLACEHOLDERS = frozenset({"n/a", "nan", "none", "null", "[deleted]", "[redacted]", "[removed]"})
"""Words that mark a missing text. Text that is only punctuation, such as `-`, also counts."""


def exclusion_of(row: Row, conditions: RowFilterConfig) -> str | None:
    """Return the condition that excludes the row, or None if it is kept.

    Raises `BadRowError` if the row lacks a field, because a misspelled field would otherwise
    exclude nothing.
    """
    for field, value in conditions.where.items():
        if _field_text(row, field) != value:
            return f"{field} is not {value!r}"
    for field, texts in conditions.exclude.items():
        content = _field_text(row, field).casefold()
        for text in texts:
            if text.casefold() in content:
                return f"{field} contains {text!r}"
    return None


def check_prompt(record: Record, place: str) -> None:
    """Raise `BadRowError` if the user's last turn is empty, or if all of them are placeholders.

    A follow-up such as `?` after a real question is a valid prompt.
    """
    if isinstance(record.prompt, str):
        texts = [record.prompt]
    else:
        texts = [turn["content"] for turn in record.prompt if turn["role"] == "user"]
    if not texts[-1].strip():
        raise BadRowError("empty_question", "has an empty prompt", place)
    if all(_is_placeholder(text) for text in texts):
        why = f"has the placeholder {texts[-1].strip()[:20]!r} instead of a prompt"
        raise BadRowError("placeholder", why, place)


def _is_placeholder(text: str) -> bool:
    # The Unicode categories P, Z and C are punctuation, spaces and invisible characters.
    is_blank = all(unicodedata.category(character)[0] in "PZC" for character in text)
    return is_blank or text.strip().casefold() in PLACEHOLDERS


def _field_text(row: Row, field: str) -> str:
    values = filter_values(row, (field,))
    if field not in values:
        fields = sorted(map(str, row.values))
        why = f"has no field {field!r} to filter on; its fields are {fields}"
        raise BadRowError("missing_fields", why, row.place)
    value = values[field]
    return value if isinstance(value, str) else json.dumps(value, default=str, ensure_ascii=False)
