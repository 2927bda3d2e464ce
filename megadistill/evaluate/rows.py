"""Reads the conversation in a benchmark's row, and keeps track of the fields that are used."""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

from megadistill.config.data import RowsSource
from megadistill.config.rows import Message, RowConfig
from megadistill.data.images.folders import ImageFolders
from megadistill.data.readers.raw_rows import Row
from megadistill.data.records import Record
from megadistill.data.rows import sidecars
from megadistill.data.rows.cells import Cells, is_blank
from megadistill.data.rows.chats import read_turns
from megadistill.data.rows.conversion import to_record
from megadistill.data.rows.drafts import Draft
from megadistill.data.rows.field_names import standard_values
from megadistill.data.rows.images import place_images
from megadistill.data.rows.unused import UnusedFields

AUTO = RowConfig(format="auto")


class BenchmarkRow(dict[str, Any]):
    """The fields of a row, plus its number as `row`. It remembers which fields are looked up."""

    def __init__(
        self,
        row: Row,
        number: int | str,
        unused: UnusedFields | None = None,
        *,
        is_lenient: bool = False,
    ) -> None:
        super().__init__({"row": number, **row.values})
        self.original = row
        self.unused = unused
        self.is_lenient = is_lenient
        self.used: set[str] = set()
        self.is_record = False
        """Whether `read_record` has read the row, and with it the fields beside its prompt."""

    def __getitem__(self, name: str) -> Any:
        self.used.add(name)
        return super().__getitem__(name)

    def get(self, name: str, default: Any = None) -> Any:
        self.used.add(name)
        return super().get(name, default)


def read_record(row: Mapping[str, Any], layout: RowConfig | RowsSource = AUTO) -> Record:
    """Read a row as training does, in any supported format. Raises `BadRowError`.

    The record's ID is the row's `id`, or else its number. Formatted text is not split, because a
    benchmark's file has no setting to turn that off, and stored answers are keyed by its bytes.
    """
    layout = layout.model_copy(update={"text_format": "plain"})
    if isinstance(row, BenchmarkRow):
        row.is_record = True
        original = replace(row.original, content=dict(row))
        layout = layout.as_lenient() if row.is_lenient else layout
        if row.unused is not None:
            row.unused.known.update(row.used)
        record = to_record(original, layout, reads_images=True, unused=row.unused)
    else:
        record = to_record(Row(source="", stem="", number=0, content=dict(row)), layout)
    return replace(record, id=str(row["row"] if is_blank(row.get("id")) else row["id"]))


def has_context_columns(row: Row) -> bool:
    """Return whether a row has a system prompt or a history outside its messages."""
    return Cells(standard_values(row, AUTO)).find((*sidecars.SYSTEMS, "history")) is not None


def with_context(messages: Sequence[Message], row: BenchmarkRow) -> Record:
    """Combine a benchmark's own prompt with the row's system prompt, history, images and tools.

    A field that the benchmark has read is left to it. Raises `BadRowError`.
    """
    is_padded = row.original.source.lower().endswith((".parquet", ".arrow"))
    settings = AUTO.as_lenient() if row.is_lenient else AUTO
    cells = Cells(standard_values(row.original, AUTO), is_padded=is_padded, settings=settings)
    cells.used.update(row.used, (name.strip().lower() for name in row.used))
    turns = [dict(turn) for turn in messages]
    if any(turn.get("tool_calls") for turn in turns):  # They may be in the format of an API.
        turns = read_turns(turns, "messages", cells)
    draft = Draft("messages", turns)
    sidecars.add_system_and_history(draft, cells)
    cells.image_folder = ImageFolders.of(row.original.folder, settings)
    place_images(draft.turns, cells)
    record = Record(
        id="",
        prompt=tuple(draft.turns),
        tools=sidecars.read_row_tools(draft, cells, "tools"),
        template_kwargs=sidecars.read_template_kwargs(cells),
    )
    if row.unused is not None:
        row.unused.check(cells, draft.turns, cells.image_folder)
        row.unused.add(cells, [turn.get("content") for turn in draft.turns])
    return record
