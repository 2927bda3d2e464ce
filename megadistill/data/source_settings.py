"""Chooses a source's settings from its first rows, for `new`, `recover` and `specialize`."""

import logging
from collections.abc import Container, Iterable, Sequence
from dataclasses import dataclass
from itertools import islice
from typing import Any

from megadistill.config.data import FileSource
from megadistill.config.rows import RowConfig, SidecarConfig, field_names
from megadistill.data.images.folders import ImageFolders
from megadistill.data.readers.files import BadRowError, Row, read_split
from megadistill.data.readers.literals import parsed
from megadistill.data.readers.raw_rows import match_fields
from megadistill.data.records import Record, last_question
from megadistill.data.rows.answer_forms import MIN_SHARE, with_answer_form
from megadistill.data.rows.cells import Cells, as_scalar, is_blank
from megadistill.data.rows.choices import take_options
from megadistill.data.rows.conversion import to_record
from megadistill.data.rows.field_names import standard_values
from megadistill.data.rows.ground_truths import VERL
from megadistill.data.rows.layouts import CHATS, POSITIONS, TEXTS, read_source
from megadistill.data.rows.responses_api import REQUEST
from megadistill.data.rows.structured_answers import is_unlabeled

log = logging.getLogger(__name__)

CONTEXTS = (
    *("context", "contexts", "passage", "paragraph", "document", "article", "input"),
    *("passages", "story", "premise", "sentence"),
)
"""Common names of the field with the text that a question is about."""
INPUTS = (*TEXTS, "sentence", "utterance", "message", "review", "tweet", "comment", "comment_text")
"""Common names of the field with the text to classify."""
OPTIONS = ("options", "choices", "endings")
NO_POSITION = (-1, -9, -99, -100, -999)
"""The numbers that stand for a hidden answer among the positions of options."""
INSPECTED_ROWS = 1000
"""The number of rows to collect field names from, since a single row may lack some."""


def choose_source(key: str, path: str) -> FileSource:
    """Return a source that reads as much of the rows as it can. Raises `ValueError`."""
    if not path:
        raise ValueError(f"{key}: found '', expected a file")
    source = FileSource(path=path)
    rows = list(islice(read_split(path, "train", key=key), INSPECTED_ROWS))
    if not rows:
        raise ValueError(f"{key}: {path} has no records")
    try:
        return choose_fields(source, rows)
    except BadRowError as error:
        raise ValueError(f"{key}: {error}") from None


def choose_fields(
    given: FileSource, rows: Sequence[Row], letters_from: int | None = None, *, answers: bool = True
) -> FileSource:
    """Complete the settings of a source from its first rows. Raises `BadRowError`.

    `letters_from` is the number of option A in a related file, for rows that leave it open. Without
    `answers`, a ground truth is not named.
    """
    truth = _detected_ground_truth(given, rows) if given.answer is None else None
    if truth and answers:
        given = _changed(given, answer=truth)
    source = given = with_answer_form(given, rows)
    names = (*CONTEXTS, *INPUTS, *OPTIONS, *POSITIONS)
    table = [match_fields(standard_values(row, source), names) for row in rows]
    has_chats = any(isinstance(parsed(row.get(name)), list) for row in table for name in CHATS)
    has_chats |= _first(table, [REQUEST]) is not None
    if has_chats and _first(table, ["prompt"]):  # As in UltraChat, where it is the first turn.
        source = _changed(source, ignore=("prompt", *source.ignore))
    records = [to_record(row, source, reads_images=True) for row in rows]
    all_cells = [_cells(row, source) for row in rows]
    drafts = [read_source(cells, source) for cells in all_cells]
    used = {name.strip().casefold() for cells in all_cells for name in cells.used}
    prompt = drafts[0].name
    answer = next((draft.answer_name for draft in drafts if draft.answer_name), None)
    answer = None if truth and not answers else answer
    # Name the fields if that reads every row the same, so that the config shows what is used.
    named = _changed(given, prompt=prompt, answer=answer)
    if (len(rows) < INSPECTED_ROWS or given.answer) and _records(rows, named) == records:
        source = named
    context = None
    if given.context is None and not has_chats and not all(draft.rendered for draft in drafts):
        context = _first(table, (name for name in CONTEXTS if name not in used))
        context = context or (answer and _input_beside(table, records, used))
    if context in ("context", *INPUTS) and prompt == "instruction" and "input" not in used:
        # As in Dolly, where the context is the instruction's input and follows it.
        fields = RowConfig(format="instruction", instruction_input=context, output=answer or "")
        if answer and not given.options and (with_row := _with_row(given, fields, rows)):
            return with_row
    if context and _has_texts(table, context) and _records(rows, _changed(source, context=context)):
        source = _changed(source, context=context)
    if not all(draft.is_question for draft in drafts):
        return source
    if not given.options and _first(table, ["opa"]) and _first(table, ["cop"]):
        numbers = [as_scalar(row.get("cop")) for row in table]
        is_from_one = numbers.count(4) > numbers.count(0) or (
            letters_from == 1 and 0 not in numbers
        )
        fields = RowConfig(format="medmcqa", question=prompt, letters_from=1 if is_from_one else 0)
        return _with_row(source, fields, rows) or source
    source = _with_options(source, rows, table, answer)
    named = _changed(source, prompt=prompt, answer=answer or _first(table, POSITIONS))
    return with_positions(named, rows, letters_from) or source


def _cells(row: Row, source: FileSource) -> Cells:
    cells = Cells(standard_values(row, source), settings=source)
    cells.image_folder = ImageFolders.of(row.folder, source)
    return cells


def _detected_ground_truth(source: FileSource, rows: Sequence[Row]) -> str | None:
    """Name a top-level ground truth if it is the only answer, so that its form is chosen too."""
    names = set()
    for row in rows:
        try:
            draft = read_source(_cells(row, source), source)
        except BadRowError:  # The caller reports it with its row.
            return None
        if any(turn["role"] == "assistant" for turn in draft.turns[-1:]):
            names.add(draft.answer_name if draft.is_ground_truth else None)
    return names.pop() if len(names) == 1 and VERL not in names else None


def _input_beside(
    table: Sequence[dict[str, Any]], records: Sequence[Record], used: Container[str]
) -> str | None:
    """Name the field with the text that a recurring instruction or question refers to."""
    questions = [last_question(record.messages).strip() for record in records]
    if 2 * len(set(questions)) > len(questions):
        return None
    name = _first(table, (name for name in INPUTS if name not in used))
    # In Alpaca, `text` is the whole formatted example, with its answer.
    pairs = zip(questions, table, strict=True)
    repeats = sum(q.partition("\n")[0] in str(row.get(name or "")) for q, row in pairs)
    return None if 2 * repeats > len(table) else name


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
    return _changed(source, prompt="prompt", answer=None, options=None, row=fields)


def _with_options(
    source: FileSource, rows: Sequence[Row], table: Sequence[dict[str, Any]], answer: str | None
) -> FileSource:
    """Add the rows' multiple-choice options to a source, if they can be read."""
    options = source.options or _first(table, OPTIONS)
    if options is None and answer != "answers" and _first(table, POSITIONS):
        options = _first(table, ["answers"])
    if options is None or not _records(rows, _changed(source, options=options)):
        return source
    return _changed(source, options=options)


def with_positions(
    source: FileSource, rows: Sequence[Row], letters_from: int | None = None
) -> FileSource | None:
    """Read the answers of a source that names its fields as positions of options, if they are.

    A blank position, or one such as -1, means that the row has no answer.
    """
    if not source.options or source.answer is None or not _records(rows, source):
        return None
    unlabeled = dict.fromkeys(source.unlabeled or ())
    labeled = []
    for row in rows:
        cells = Cells(standard_values(row, source))
        value = cells.peek(source.answer)
        number = as_scalar(value)
        texts = list(take_options(cells, source.options).values())
        if is_blank(value):
            unlabeled[""] = None
        elif number in NO_POSITION and str(value) not in texts:
            unlabeled[int(number)] = None
        elif not is_unlabeled(value, source.unlabeled or ()):
            labeled.append(_Choice(row, value, texts))
    starts = _first_positions(labeled)
    if not starts:
        return None
    start = next((one for one in starts if one == letters_from), starts[0])
    is_known = start == letters_from
    are_texts = all(one.is_text for one in labeled)
    if are_texts and isinstance(labeled[0].answer, str) and not is_known:
        return None
    fields = RowConfig(
        format="choices",
        question=source.prompt,
        options=source.options,
        answer=source.answer,
        numbered=True,
        letters_from=1 if start else 0,
    )
    if len(starts) > 1 and not is_known:
        raise ValueError(
            f"{source.path}: the numbers in {fields.answer!r} may count the options from 0 or from "
            f"1. Say which in this setting of the source: {_row_setting(fields)}."
        )
    if are_texts and not is_known:
        log.warning(
            "%s: assuming that %r is the position of the correct option, and not its text. If it "
            "is the text, remove `numbered` from this setting of the source: %s.",
            source.path,
            fields.answer,
            _row_setting(fields),
        )
    # A position outside the options is reported with its row when the file is read.
    valid = [one.row for one in labeled if one.is_position(start)]
    return _with_row(
        _changed(source, unlabeled=tuple(unlabeled) or source.unlabeled), fields, valid
    )


@dataclass(frozen=True, slots=True)
class _Choice:
    """The answer of a multiple-choice row, as it is stored, and the texts of its options."""

    row: Row
    answer: Any
    options: Sequence[str]

    @property
    def is_text(self) -> bool:
        return str(self.answer) in self.options

    def is_position(self, start: int) -> bool:
        number = as_scalar(self.answer)
        return not isinstance(number, bool) and number in range(start, start + len(self.options))


def _first_positions(choices: Sequence[_Choice]) -> list[int]:
    """List the numbers for option A that fit best, or none if the answers are not positions."""
    counts = {start: sum(one.is_position(start) for one in choices) for start in (0, 1)}
    num_texts = sum(one.is_text for one in choices)
    needed = max(1, MIN_SHARE * len(choices), num_texts, *counts.values())
    return [start for start, count in counts.items() if count >= needed]


def _row_setting(fields: RowConfig) -> str:
    return (
        f"'row={{format: choices, question: {fields.question}, options: "
        f"[{', '.join(field_names(fields.options))}], answer: {fields.answer}, numbered: true, "
        f"letters_from: {fields.letters_from}}}'"
    )


def _first(table: Sequence[dict[str, Any]], names: Iterable[str]) -> str | None:
    """Return the first of `names` that has a value in any row."""
    return next((n for n in names if not all(is_blank(row.get(n)) for row in table)), None)


def _records(rows: Sequence[Row], fields: FileSource | RowConfig) -> list[Record] | None:
    """Return the records that the settings give, or None if they do not fit every row."""
    try:
        return [to_record(row, fields, reads_images=True) for row in rows]
    except BadRowError:
        return None


def _changed(source: FileSource, **settings: object) -> FileSource:
    return source.model_copy(update=settings)
