"""Converts raw rows to records, and records back to rows.

`layouts` finds a row's prompt and answer, `sidecars` adds the fields beside them, and `chats`
normalizes the turns. The answer, its letter, its explanation and its reasoning never enter the
prompt. In a chat, everything after the answer is dropped.
"""

import re
from collections.abc import Callable, Mapping
from functools import lru_cache, partial
from typing import Any, get_args

from megadistill.config.data import RowsSource
from megadistill.config.rows import Message, RowConfig, RowFormat, field_names
from megadistill.data.images.folders import ImageFolders
from megadistill.data.readers.files import BadRowError, Row
from megadistill.data.records import Record, last_question
from megadistill.data.rows import sidecars
from megadistill.data.rows.cells import Cells, Values, is_blank
from megadistill.data.rows.chats import REASONING, Turns, read_turns, split_turns
from megadistill.data.rows.drafts import Draft
from megadistill.data.rows.field_names import standard_values
from megadistill.data.rows.ground_truths import GROUND_TRUTHS
from megadistill.data.rows.images import place_images
from megadistill.data.rows.invisible import remove_hidden_messages
from megadistill.data.rows.layouts import ANSWERS, CHOSEN, read_format, read_source
from megadistill.data.rows.markup import LITERAL, unfilled_tag
from megadistill.data.rows.numbering import check_numbering
from megadistill.data.rows.rendered import split_around
from megadistill.data.rows.unused import UnusedFields
from megadistill.data.split import SPLIT_KEY, row_key

Parts = tuple[str | Turns, Mapping[str, str] | None, str | None]
"""A row's (prompt, options, answer)."""
_TEXT_FILE = re.compile(r"\.(jsonl?|ndjson|txt|csv|tsv)(\.\w+)?$", re.IGNORECASE)


def to_record(  # noqa: PLR0913 - all but two are optional keywords
    row: Row,
    fields: RowConfig | RowsSource,
    *,
    part: str = "",
    answered: bool = False,
    prompt_only: bool = False,
    medical: bool = False,
    for_rewards: bool = False,
    keeps_unfinished: bool = False,
    reads_images: bool = False,
    unused: UnusedFields | None = None,
) -> Record:
    """Convert a row to a record, using the field names and format in `fields`.

    With `answered`, the row must have an answer. With `prompt_only`, its answer is not read. With
    `medical`, a question gets CaMOPD's medical prompt. With `for_rewards`, a ground truth takes
    precedence over a written answer. With `keeps_unfinished`, an answer that was cut off is not
    masked. With `reads_images`, markers in the text stand for the row's images. `unused` collects
    what the record omits, and refuses a row that is incomplete without it. Raises `BadRowError`
    with the row's location.
    """
    if isinstance(fields, RowConfig) and not prompt_only:
        check_numbering(row, fields)
    try:
        values = standard_values(row, fields)
        is_padded = pads_objects(row.source)
        cells = Cells(
            values,
            is_padded=is_padded,
            settings=fields,
            for_rewards=for_rewards,
            keeps_unfinished=keeps_unfinished,
        )
        folders = ImageFolders.of(row.folder, fields)
        cells.image_folder = folders if reads_images else None
        name = _record_name(cells, fields) or row.name
        draft = _read(cells, fields, prompt_only=prompt_only)
        split_key = row_key(values, draft.turns)
        sidecars.apply_preference(draft, cells)
        remove_hidden_messages(draft, cells)
        prompt, answer, masked = split_turns(draft.turns, draft.name, is_open=draft.is_open)
        masked |= draft.is_bad
        is_empty = answer and is_blank(answer["content"]) and "tool_calls" not in answer
        if answered and masked:
            raise BadRowError("masked", "has only answers that are masked or labeled as bad")
        if answered and (answer is None or prompt_only):
            raise BadRowError("no_answer", "has no assistant answer")
        if answered and is_empty:
            raise BadRowError("empty_answer", "has an empty answer")
        if prompt_only or (is_empty and isinstance(fields, RowsSource)):
            answer = None
        question, options = _with_options(prompt, draft, medical=medical)
        record = Record(
            id=f"{part}-{name}" if part else name,
            prompt=question,
            options=options,
            answer=answer["content"] if answer else None,
            answer_fields={k: v for k, v in (answer or {}).items() if k not in ("role", "content")},
            is_structured=draft.is_structured,
            call_text=draft.call_text if answer else None,
            part=part,
            tools=sidecars.read_row_tools(draft, cells, fields.tools),
            template_kwargs=draft.variables | sidecars.read_template_kwargs(cells),
            prefill=draft.prefill or sidecars.read_prefill(cells),
            masked=masked,
            split_key=split_key,
        )
        if unused is not None:
            _mark_accounted_for(cells, fields, prompt_only=prompt_only)
            unused.check(cells, record.conversation, folders)
            _report(unused, cells, draft)
    except BadRowError as error:
        raise error.at(row.place) from None
    return record


def _read(cells: Cells, fields: RowConfig | RowsSource, *, prompt_only: bool) -> Draft:
    """Read a row's whole conversation."""
    cells.used.update(fields.ignore)  # Nested and renamed fields are still in the row.
    if isinstance(fields, RowsSource):
        draft = read_source(cells, fields)
    else:
        draft = read_format(cells, fields, prompt_only=prompt_only)
    sidecars.apply_masks(draft, cells)
    for name in reversed(field_names(fields.context)):
        sidecars.add_context(draft, cells, name)
    sidecars.add_system_and_history(draft, cells)
    sidecars.add_reasoning(draft, cells)
    sidecars.fill_placeholders(draft, cells)
    if cells.image_folder is None:
        sidecars.reject_media(draft, cells)
    else:
        place_images(draft.turns, cells, draft.options)
    return draft


def _with_options(
    prompt: Turns, draft: Draft, *, medical: bool
) -> tuple[str | Turns, Mapping[str, str] | None]:
    """Return a lone question as text and options. After other turns, it becomes one turn."""
    if not draft.is_question or prompt[-1]["role"] != "user":
        return prompt, None
    if len(prompt) == 1 and not medical:
        return prompt[0]["content"], draft.options or None
    question = Record(id="", prompt=prompt[-1]["content"], options=draft.options)
    *system, turn = question.medical_messages if medical else question.messages
    return (*(() if prompt[0]["role"] == "system" else system), *prompt[:-1], turn), None


def _mark_accounted_for(cells: Cells, fields: RowConfig | RowsSource, *, prompt_only: bool) -> None:
    """Mark the fields that a record omits on purpose as used."""
    cells.used.update(("id", SPLIT_KEY))
    if prompt_only and isinstance(fields, RowConfig):
        cells.used.update((fields.answer, fields.output, *ANSWERS, *CHOSEN, *REASONING))
        cells.used.update(GROUND_TRUTHS)
    if "original" in cells.values and "rewrite" in cells.values:  # The output of `refine`.
        versions = ("answer", "original", "rewrite", "filtered")
        cells.used.update(("question", *versions), (f"{name}_fields" for name in versions))


def _report(unused: UnusedFields, cells: Cells, draft: Draft) -> None:
    if not cells.notes and cells.used.issuperset(cells.values):
        return
    if cells.find(("question",)) and draft.turns:  # `refine` also writes a chat as a transcript.
        asked = draft.turns[:-1] if draft.turns[-1]["role"] == "assistant" else draft.turns
        if Record(id="", prompt=tuple(asked)).question == cells.peek("question"):
            cells.used.add("question")
    texts = [turn["content"] for turn in draft.turns]
    whole = draft.rendered.prompt + draft.rendered.answer if draft.rendered else ""
    others = (
        v for name, v in cells.values.items() if name not in cells.used and isinstance(v, str)
    )
    texts += (text for text in others if text in whole or _is_whole_example(text, draft))
    unused.add(cells, texts)


def _is_whole_example(text: str, draft: Draft) -> bool:
    """Return whether a text has a row's question and ends with its answer, as Alpaca's `text`."""
    if not draft.turns or draft.turns[-1]["role"] != "assistant":
        return False
    opening = last_question(draft.turns).strip().partition("\n")[0]
    return split_around(text, opening, draft.turns[-1]["content"]) is not None


def _record_name(cells: Cells, fields: RowConfig | RowsSource) -> str | None:
    """Return the value of the ID field, if it has one."""
    field = "id" if isinstance(fields, RowsSource) else fields.id
    value = cells.take(field) if field is not None else None
    return None if isinstance(value, dict | list) or is_blank(value) else str(value)


@lru_cache(maxsize=64)
def pads_objects(source: str) -> bool:
    """Return whether a null in this source's objects stands for a missing key, as in Parquet."""
    return _TEXT_FILE.search(source) is None


def extra_columns(record: Record, answer: str = "answer") -> dict[str, Any]:
    """Return the columns that a row needs, besides `messages` and `answer`, to hold a record.

    `answer` names the answer's column. The result is empty for a plain record, and `to_record` also
    reads each object in it from JSON text.
    """
    columns = {
        f"{answer}_fields": dict(record.answer_fields),
        "tools": list(record.tools),
        sidecars.TEMPLATE_KWARGS: dict(record.template_kwargs),
        LITERAL: unfilled_tag(record.conversation) is not None,
    }
    label = {"label": False} if record.masked else {}
    return {name: value for name, value in columns.items() if value} | label


def read_chat(value: Any, name: str) -> tuple[list[Message], int]:
    """Parse a chat. Return its turns and the number of turns before the first tool call.

    Raises `BadRowError`.
    """
    turns = read_turns(value, name, Cells({}))
    return list(turns), next((i for i, t in enumerate(turns) if "tool_calls" in t), len(turns))


def _read_parts(kind: RowFormat, values: Values, fields: RowConfig) -> Parts:
    cells = Cells(values, settings=fields)
    draft = read_format(cells, fields.model_copy(update={"format": kind}))
    sidecars.apply_preference(draft, cells)
    prompt, answer, _ = split_turns(draft.turns, draft.name, is_open=draft.is_open)
    return *_with_options(prompt, draft, medical=False), answer["content"] if answer else None


FORMATS: Mapping[str, Callable[[Values, RowConfig], Parts]] = {
    kind: partial(_read_parts, kind) for kind in get_args(RowFormat)
}
"""For each format, a function that reads only a row's prompt, options and answer."""
