"""Finds the fields of the prompts and answers in a pipeline's data files, and reads their rows."""

import os
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import islice
from typing import cast

from megadistill.config import resolve_path
from megadistill.config.data import FileSource, PoolConfig, RowsSource, Source
from megadistill.config.rows import field_names
from megadistill.config.teacher_context import TemplateContext
from megadistill.data.readers.files import BadRowError, Row
from megadistill.data.records import Record, trainable_turns
from megadistill.data.rows.answer_forms import with_answer_form
from megadistill.data.rows.cells import Cells, as_scalar
from megadistill.data.rows.conversion import to_record
from megadistill.data.rows.document_rows import PASSAGE, filled_fields
from megadistill.data.rows.field_names import standard_values
from megadistill.data.rows.layouts import (
    ANSWERS,
    LABELS,
    REFERENCES,
    REWRITES,
    read_format,
    read_source,
)
from megadistill.data.rows.structured_answers import MIN_ROWS_PER_LABEL, is_unlabeled
from megadistill.data.rows.unused import UnusedFields
from megadistill.data.source_settings import INPUTS, INSPECTED_ROWS, choose_fields, with_positions
from megadistill.data.sources import for_split, read_pool, source_records, source_rows, unique_id

PAIRS = (
    *(("premise", "hypothesis"), ("sentence1", "sentence2"), ("sentence_a", "sentence_b")),
    *(("question1", "question2"), ("text1", "text2"), ("text_a", "text_b"), ("evidence", "claim")),
)
"""Common names of the two fields of a pair of texts to classify."""
DOCUMENTS = (
    *("dialogue", "dialog", "article", "document", "report", "transcript", "source_text"),
    *("input_text", "src"),
)
"""Common names of the field with a text to summarize or rewrite."""
TOPICS = ("category", "topic", "categories", "topics", "tags", "entities")
"""Names of an answer next to one of `INPUTS`. Next to a prompt, they only describe it."""
SELECTION = ("path", "where", "limit", "split", "all_splits")
"""The settings of a file source that say which rows to read, and not how."""
HIDDEN_LABELS = "Published test sets often hide their labels, so use the validation split instead."
READING = (
    *("ignore", "answer_form", "unlabeled", "system_prompt", "input_separator", "text_format"),
    *("images", "placeholders"),
)
"""The settings of a file source that say how to read its fields, and not where they are."""


def with_fields(
    source: Source, key: str, *, answers: bool = True, letters_from: int | None = None
) -> Source:
    """Name the fields of a file that its settings leave open. Raises `ValueError`.

    `key` is the source's place in the config. With `answers`, a class label counts as an answer.
    A source that names its prompt gets no other field. `letters_from` is the number of option A in
    a related file.
    """
    if not isinstance(source, FileSource) or source.row is not None:
        return source
    rows = _first_rows(source)
    if source.prompt != "prompt":
        return with_positions(source, rows, letters_from) or with_answer_form(source, rows)
    try:
        chosen = choose_fields(_with_prompt(source, rows), rows, letters_from, answers=answers)
        if answers and source.answer is None and (label := _label_of(chosen, rows)):
            labeled = source.model_copy(update={"answer": label})
            return choose_fields(_with_prompt(labeled, rows), rows, letters_from)
    except BadRowError as error:
        if error.reason not in ("missing_fields", "not_text", "bad_messages"):
            raise
        raise ValueError(
            f"{error}. To name the fields, add {_override(key, answers)} to the command."
        ) from None
    return chosen


def with_fields_of(source: Source, other: Source, key: str) -> Source:
    """Read a test file as `other` is read, if its fields were named or both have the same ones.

    Of a folder or a file with several splits, it reads the test split. Raises `ValueError`, also if
    the test file's labels are hidden.
    """
    source = for_split(source, "test")
    if not isinstance(source, FileSource) or not isinstance(other, FileSource):
        return with_fields(source, key)
    inherited = other.model_dump(include=set(READING)) | source.model_dump(include=set(READING))
    detected = other
    model = other if names_fields(other) else None
    with suppress(ValueError):  # The problems of `other` are reported under its own key.
        detected = cast("FileSource", with_fields(other, key))
        if model or _fields_apply_to(detected, source):
            model = detected
    row = detected.row
    letters_from = row.letters_from if row and (row.numbered or row.format == "medmcqa") else None
    if model is None or names_fields(source):
        # A test file that names its fields may need one that the other file ignores.
        ignore = source.ignore if names_fields(source) else (*other.ignore, *source.ignore)
        source = source.model_copy(update=inherited | {"ignore": ignore})
        return with_fields(source, key, letters_from=letters_from)
    if row and row.numbered and other.row is None:
        # One file may give the position of an option where the other gives its letter.
        names = {"prompt": row.question, "options": row.options, "answer": row.answer}
        model = model.model_copy(update=names | {"row": None})
    selection = {name: getattr(source, name) for name in SELECTION}
    ignore = tuple(dict.fromkeys((*model.ignore, *source.ignore)))
    named = model.model_copy(update=selection | inherited | {"ignore": ignore})
    if _is_unlabeled(named) and not _is_unlabeled(model):
        raise ValueError(
            f"{named.path}: its rows are unlabeled, with no class in {named.answer!r}. "
            f"{HIDDEN_LABELS}"
        )
    return with_fields(named, key, letters_from=letters_from) if named.options else named


def names_fields(source: Source) -> bool:
    """Return whether a source has any setting that says where a row's parts are."""
    return bool(source.model_dump(exclude_defaults=True).keys() - {*SELECTION, *READING})


def name_of(source: Source) -> str:
    """Name a source in a message."""
    return source.location.name if source.location else f"the {source.kind} source"


def prompt_fields(source: FileSource) -> tuple[str, ...]:
    """List the fields that make up the prompts of a source from `with_fields`."""
    rows = _first_rows(source)
    fields = source.row or source
    cells = Cells(standard_values(rows[0], fields), settings=fields)
    if source.row is None:
        prompt = read_source(cells, source).name
        options = source.options
        has_input = prompt == "instruction" and source.prompt == "prompt"
    else:
        prompt = read_format(cells, source.row, prompt_only=True).name
        options = source.row.options if source.row.format == "choices" else None
        has_input = source.row.format == "instruction"
    name = source.row.instruction_input if source.row else "input"
    inputs = (name,) if has_input and name.casefold() in filled_fields(source, rows) else ()
    return field_names(source.context or fields.context, prompt, inputs, options)


def describe_fields(source: FileSource) -> str:
    """Say where the prompts and the answers are, for a source that names its answers."""
    forms = {
        "json": " (each read whole)",
        "references": " (any member is correct)",
        "calls": " (tool calls)",
        None: "",
    }
    return (
        f"{source.path}: the prompts are in {' and '.join(map(repr, prompt_fields(source)))}, the "
        f"answers in {source.answer!r}{forms[source.answer_form]}."
    )


def with_absolute_path(source: Source) -> Source:
    """Make a local file's path absolute, so that it resumes work however it is written."""
    if source.kind != "file" or not os.path.exists(path := resolve_path(source.path)):  # noqa: PTH110
        return source
    return source.model_copy(update={"path": os.path.abspath(path)})  # noqa: PTH100 - keeps links


def read_records(source: Source, key: str, *, warn: bool = True) -> Iterator[Record]:
    """Yield a source's records with the IDs and messages that a run gives them.

    With `warn`, one warning names every unused field. A row's `privileged_context` is kept in its
    `teacher_prompts`.
    """
    if not isinstance(source, RowsSource):
        yield from read_pool(PoolConfig(sources=[source]), key, reads_images=False)
        return
    advice = (
        f"To put one in the prompt, add {context_override(source, key)} to the command, or "
        f"'{key}.options=[FIELD, FIELD]' if each is an option to choose from. If it holds the "
        f"answers, add {key}.answer=FIELD, and if it does not matter, '{key}.ignore=[FIELD]'."
    )
    unused = UnusedFields(key, source.where, advice=advice, strict=True) if warn else None
    counts: Counter[str] = Counter()
    is_private = PASSAGE not in field_names(source.ignore, source.context, source.prompt)
    columns = TemplateContext().columns if is_private else []
    for record in source_records(source, unused=unused, teacher_columns=columns):
        yield replace(
            record,
            id=unique_id(record.id, counts),
            prompt=record.messages,
            options=None,
            teacher_prompts=dict(zip([PASSAGE], record.teacher_prompts.values(), strict=False)),
        )


def context_override(source: Source, key: str) -> str:
    """Write the override that adds a field to the prompt, and keeps the context that it has."""
    names: tuple[str, ...] = ()
    if isinstance(source, RowsSource):
        names = field_names(source.context or (source.row.context if source.row else None))
        if source.row and source.row.instruction_input != "input":
            names += (source.row.instruction_input,)  # It is detected only without a `context`.
    return f"'{key}.context=[FIELD, {', '.join(names)}]'" if names else f"{key}.context=FIELD"


def _override(key: str, answers: bool) -> str:
    return f"{key}.prompt=FIELD" + (f" {key}.answer=FIELD" if answers else "")


def _first_rows(source: FileSource) -> list[Row]:
    rows = list(islice(source_rows(source), INSPECTED_ROWS))
    if not rows:
        raise ValueError(f"{source.path}: has no rows")
    return rows


def _with_prompt(source: FileSource, rows: Sequence[Row]) -> FileSource:
    """Name the text or the pair of texts to classify, if the rows have no other prompt."""
    for row in rows:
        with suppress(BadRowError):
            read_source(Cells(standard_values(row, source), settings=source), source)
            return source
    names = filled_fields(source, rows)
    for first, second in PAIRS:
        if first in names and second in names:
            context = source.context or names[first]
            return source.model_copy(update={"context": context, "prompt": names[second]})
    prompt = next(
        (names[name] for name in (*INPUTS, "ctx", *DOCUMENTS) if name in names), source.prompt
    )
    return source.model_copy(update={"prompt": prompt})


def _label_of(source: FileSource, rows: Sequence[Row]) -> str | None:
    """Name the field with the answers, if the source reads none, or only a stance's target."""
    if source.row is not None:
        return None
    draft = read_source(Cells(standard_values(rows[0], source), settings=source), source)
    is_text = draft.name.strip().casefold() in (
        *INPUTS,
        *DOCUMENTS,
        *(second for _, second in PAIRS),
    )
    names = filled_fields(source, rows)
    for name in field_names(source.context, source.options):
        names.pop(name.casefold(), None)
    is_stance = is_text and not names.keys().isdisjoint(LABELS) and _has_topics(source, rows)
    if is_stance:
        names.pop("target", None)
    is_answered = source.answer is not None or _has_answers(source, rows)
    if is_answered and not (is_stance and draft.answer_name == "target"):
        return None
    known: tuple[str, ...] = (*REFERENCES, *LABELS, *REWRITES)
    if is_text:
        known = (*ANSWERS, *known, *TOPICS)
    return next((names[name] for name in map(str.casefold, known) if name in names), None)


def _has_topics(source: FileSource, rows: Sequence[Row]) -> bool:
    """Return whether the field `target` has a few recurring texts, as in stance detection."""
    values = [as_scalar(standard_values(row, source).get("target")) for row in rows]
    are_texts = all(isinstance(value, str) for value in values)
    return are_texts and len(set(values)) * MIN_ROWS_PER_LABEL <= len(values)


def _has_answers(source: FileSource, rows: Sequence[Row]) -> bool:
    return any(trainable_turns(to_record(row, source).conversation) for row in rows)


def _is_unlabeled(source: FileSource) -> bool:
    """Return whether all of the first rows have a placeholder, such as -1, for their class."""
    table = (Cells(standard_values(row, source)) for row in _first_rows(source))
    values = (cells.peek(source.answer or "") for cells in table)
    return all(is_unlabeled(value, source.unlabeled or ()) for value in values)


def _fields_apply_to(detected: FileSource, source: FileSource) -> bool:
    """Return whether the fields that were found in a file with answers apply to another file."""
    tables = (_first_rows(detected), _first_rows(source))
    first, second = ({name for row in rows for name in row.values} for rows in tables)
    return first == second and (detected.row is not None or _has_answers(detected, tables[0]))
