"""Decides from many rows whether their lists are sets of labels or alternative references."""

import re
from collections.abc import Sequence
from typing import Any

from megadistill.config.data import FileSource
from megadistill.config.rows import AnswerForm, field_names
from megadistill.data.readers.files import Row
from megadistill.data.readers.literals import parsed
from megadistill.data.rows.cells import Cells, is_blank
from megadistill.data.rows.chats import is_dialogue
from megadistill.data.rows.field_names import standard_values
from megadistill.data.rows.layouts import ANSWERS, STEPS
from megadistill.data.rows.structured_answers import (
    are_label_sets,
    as_structure,
    is_json,
    lists_references,
    references_in,
)
from megadistill.data.rows.tool_calls import is_call_list

MIN_SHARE = 0.9
"""Share of the answers that must be lists or objects."""
_TABLE = re.compile(r"\.(csv|tsv|txt|xlsx|xlsm)(\.\w+)?$", re.IGNORECASE)
_SINGLE = ("output", "response", "target")
"""The fields in which lists of one text each only wrap the answer."""


def with_answer_form(source: FileSource, rows: Sequence[Row]) -> FileSource:
    """Set `answer_form` if the rows show that reading each of them alone would be wrong."""
    if source.answer_form is not None or source.row is not None:
        return source
    table = [Cells(standard_values(row, source)) for row in rows]
    names = [name for name in ANSWERS if name not in field_names(source.context, source.options)]
    detected = next(filter(None, (cells.find(names) for cells in table)), None)
    name = source.answer or (detected if source.prompt == "prompt" else None)
    if name is None or name == STEPS:
        return source
    values = [value for cells in table if not is_blank(value := cells.peek(name))]
    has_tools = any(cells.find((source.tools,)) for cells in table)
    if has_tools and any(is_call_list(parsed(value)) for value in values):
        return source.model_copy(update={"answer_form": "calls"})
    is_table = _TABLE.search(rows[0].source) is not None
    contents = [_content(value, name, is_table=is_table) for value in values]
    structures = [one for one in contents if isinstance(one, list | dict) and not is_dialogue(one)]
    if not structures or len(structures) < MIN_SHARE * len(values):
        return source
    form = _form_of(structures, name)
    if all(_reading(value, name, form) == _reading(value, name, None) for value in values):
        return source
    return source.model_copy(update={"answer_form": form})


def _content(value: Any, name: str, *, is_table: bool) -> Any:
    """Parse a text that only stores a list or an object, and is not what the model should write."""
    if not isinstance(value, str):
        return value
    is_repr = is_table and (value.strip() == "[]" or not is_json(value))
    return parsed(value) if is_repr or lists_references(name) else value


def _form_of(structures: Sequence[Any], name: str) -> AnswerForm:
    lists = [one for one in structures if isinstance(one, list)]
    are_scalars = all(isinstance(member, str | int) for one in lists for member in one)
    if len(lists) == len(structures) and are_scalars:
        if are_label_sets(lists):
            return "json"
        if name in _SINGLE and all(len(one) == 1 and isinstance(one[0], str) for one in lists):
            return "references"
    are_references = all(references_in(one, name, None) is not None for one in structures)
    return "references" if are_references else "json"


def _reading(value: Any, name: str, form: AnswerForm | None) -> Any:
    structure = as_structure(value, form)
    return value if structure is None else (references_in(structure, name, form), structure)
