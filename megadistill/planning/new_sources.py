"""Chooses the source settings that `megadistill new` writes for a file of prompts."""

import logging
from collections.abc import Container, Iterable, Sequence
from itertools import islice
from typing import Any

from megadistill.config.data import FileSource
from megadistill.config.rows import RowConfig, SidecarConfig
from megadistill.data.cells import Cells, as_scalar, is_blank, parsed
from megadistill.data.choices import read_options
from megadistill.data.files import BadRowError, Row, files_of, read_all
from megadistill.data.formats import to_record
from megadistill.data.headers import standard_values
from megadistill.data.layouts import CHATS, POSITIONS, TEXTS, read_source
from megadistill.data.raw_rows import match_fields
from megadistill.data.records import Record
from megadistill.planning.answer_forms import with_answer_form

log = logging.getLogger(__name__)

CONTEXTS = (
    *("context", "contexts", "passage", "paragraph", "document", "article", "input"),
    *("passages", "story", "premise", "sentence"),
)
"""Common names of the field with the text that a question is about."""
INPUTS = (*TEXTS, "sentence", "utterance", "message", "review", "tweet", "comment", "comment_text")
"""Common names of the field with the text to classify."""
OPTIONS = ("options", "choices")
INSPECTED_ROWS = 1000
"""The number of rows to collect field names from, since a single row may lack some."""


def choose_source(key: str, path: str) -> FileSource:
    """Return a source that reads as much of the rows as it can. Raises `ValueError`."""
    if not path:
        raise ValueError(f"{key}: found '', expected a file")
    source = FileSource(path=path)
    rows = list(islice(read_all(files_of(source.location, key=key)), INSPECTED_ROWS))
    if not rows:
        raise ValueError(f"{key}: {path} has no records")
    try:
        return choose_fields(source, rows)
    except BadRowError as error:
        raise ValueError(f"{key}: {error}") from None


def choose_fields(given: FileSource, rows: Sequence[Row]) -> FileSource:
    """Complete the settings of a source from its first rows. Raises `BadRowError`."""
    source = given = with_answer_form(given, rows)
    names = (*CONTEXTS, *INPUTS, *OPTIONS, *POSITIONS)
    table = [match_fields(standard_values(row, source), names) for row in rows]
    has_chats = any(isinstance(parsed(row.get(name)), list) for row in table for name in CHATS)
    if has_chats and _first(table, ["prompt"]):  # As in UltraChat, where it is the first turn.
        source = _changed(source, ignore=("prompt", *source.ignore))
    records = [to_record(row, source) for row in rows]
    all_cells = [Cells(standard_values(row, source), settings=source) for row in rows]
    drafts = [read_source(cells, source) for cells in all_cells]
    used = {name.strip().casefold() for cells in all_cells for name in cells.used}
    prompt = drafts[0].name
    answer = next((draft.answer_name for draft in drafts if draft.answer_name), None)
    # Name the fields if that reads every row the same, so that the config shows what is used.
    named = _changed(given, prompt=prompt, answer=answer)
    if (len(rows) < INSPECTED_ROWS or given.answer) and _records(rows, named) == records:
        source = named
    context = None
    if given.context is None and not has_chats:
        context = _first(table, (name for name in CONTEXTS if name not in used))
        context = context or (answer and _input_beside(table, records, used))
    if context in ("context", *INPUTS) and prompt == "instruction" and "input" not in used:
        # As in Dolly, where the context is the instruction's input and follows it.
        fields = RowConfig(format="instruction", instruction_input=context, output=answer or "")
        if answer and (with_row := _with_row(given, fields, rows)):
            return with_row
    if context and _has_texts(table, context) and _records(rows, _changed(source, context=context)):
        source = _changed(source, context=context)
    if not all(draft.is_question for draft in drafts):
        return source
    return _with_options(source, rows, table, prompt, answer)


def _input_beside(
    table: Sequence[dict[str, Any]], records: Sequence[Record], used: Container[str]
) -> str | None:
    """Name the field with the text that a recurring instruction or question refers to."""
    questions = [record.question for record in records]
    if 2 * len(set(questions)) > len(questions):
        return None
    name = _first(table, (name for name in INPUTS if name not in used))
    # In Alpaca, `text` is the whole formatted example, with its answer.
    pairs = zip(questions, table, strict=True)
    return None if name is None or all(q in str(row.get(name)) for q, row in pairs) else name


def _has_texts(table: Sequence[dict[str, Any]], name: str) -> bool:
    """Return whether a field has no objects, whose other keys could give the answer away."""
    values = [row.get(name) for row in table]
    parts = (part for value in values for part in (value if isinstance(value, list) else [value]))
    return not any(isinstance(part, dict | list) for part in parts)


def _with_row(source: FileSource, fields: RowConfig, rows: Sequence[Row]) -> FileSource | None:
    """Return the source with a row format in place of its field names, if that fits every row."""
    shared = source.model_dump(include=set(SidecarConfig.model_fields))
    if not _records(rows, fields.model_copy(update=shared)):
        return None
    return _changed(source, prompt="prompt", answer=None, row=fields)


def _with_options(
    source: FileSource,
    rows: Sequence[Row],
    table: Sequence[dict[str, Any]],
    prompt: str,
    answer: str | None,
) -> FileSource:
    """Add the rows' multiple-choice options to a source, if they can be read."""
    if _first(table, ["opa"]) and _first(table, ["cop"]):
        has_four = any(as_scalar(row.get("cop")) == 4 for row in table)
        fields = RowConfig(format="medmcqa", question=prompt, letters_from=1 if has_four else 0)
        return _with_row(source, fields, rows) or source
    options = _first(table, OPTIONS)
    if options is None and answer != "answers" and _first(table, POSITIONS):
        options = _first(table, ["answers"])
    if options is None or not _records(rows, _changed(source, options=options)):
        return source
    position = answer or _first(table, POSITIONS)
    first = _first_position(source.path, table, options, position) if position else None
    if position is not None and first is not None:
        fields = RowConfig(
            format="choices",
            question=prompt,
            options=options,
            answer=position,
            numbered=True,
            letters_from=1 if first else 0,
        )
        if with_row := _with_row(source, fields, rows):
            return with_row
    return _changed(source, options=options)


def _first_position(
    path: str, table: Sequence[dict[str, Any]], options: str, answer: str
) -> int | None:
    """Return the number that means option A, or None if the answers are not positions."""
    pairs = [(as_scalar(row.get(answer)), read_options(row.get(options))) for row in table]
    starts = [
        start
        for start in (0, 1)
        if all(number in range(start, start + len(texts)) for number, texts in pairs)
        and not any(isinstance(number, bool) for number, _ in pairs)
    ]
    is_text = all(
        str(row.get(answer)) in t.values() for row, (_, t) in zip(table, pairs, strict=True)
    )
    if not starts or (is_text and isinstance(table[0][answer], str)):
        return None
    if len(starts) > 1 or is_text:
        log.warning(
            "%s: assuming that %r is the position of the correct option, counted from %d. If it is "
            "not, change `letters_from` or `numbered` in the config.",
            path,
            answer,
            starts[0],
        )
    return starts[0]


def _first(table: Sequence[dict[str, Any]], names: Iterable[str]) -> str | None:
    """Return the first of `names` that has a value in any row."""
    return next((n for n in names if not all(is_blank(row.get(n)) for row in table)), None)


def _records(rows: Sequence[Row], fields: FileSource | RowConfig) -> list[Record] | None:
    """Return the records that the settings give, or None if they do not fit every row."""
    try:
        return [to_record(row, fields) for row in rows]
    except BadRowError:
        return None


def _changed(source: FileSource, **settings: object) -> FileSource:
    return source.model_copy(update=settings)
