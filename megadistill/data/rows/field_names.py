"""Gives a row's fields the names under which they are looked up."""

from collections.abc import Collection
from functools import lru_cache

from megadistill.config.data import RowsSource
from megadistill.config.rows import RowConfig, field_names
from megadistill.data.readers.raw_rows import Row, match_fields
from megadistill.data.rows import layouts, sidecars
from megadistill.data.rows.cells import Cells, Values
from megadistill.data.rows.chats import REASONING
from megadistill.data.rows.dataset_info import renaming_of

_ROW_SETTINGS = ("messages", "question", "answer", "instruction", "instruction_input", "output")
_DEFAULT_NAMES = tuple(getattr(RowConfig(), setting) for setting in _ROW_SETTINGS)
KNOWN = (
    *(*layouts.CHATS, *layouts.PROMPTS, *layouts.TEXTS, *layouts.ANSWERS, *layouts.CHOSEN),
    *(*layouts.REJECTED, *sidecars.SYSTEMS, *REASONING, "history", "label", "kto_tag"),
    *("opa", "opb", "opc", "opd", "cop", "expected_answer", "ground_truth", "reward_model"),
)
"""The fields that are found in any case and with any padding. `id` is not, so that IDs stay."""


def standard_values(row: Row, fields: RowConfig | RowsSource) -> Values:
    """Return a row's fields without the ignored ones, renamed to match the settings.

    A `Question` column matches `question`. If the layout is detected, a `dataset_info.json` beside
    the file applies too.
    """
    values: Values = row.values
    if fields.ignore:
        ignored = {name.strip().casefold() for name in fields.ignore}
        values = {k: v for k, v in values.items() if str(k).strip().casefold() not in ignored}
    names: tuple[str | None, ...]
    if isinstance(fields, RowsSource):
        names = (fields.prompt, fields.answer)
        is_detected = names == ("prompt", None) and fields.options is None
    else:
        names = tuple(getattr(fields, setting) for setting in _ROW_SETTINGS)
        is_detected = names == _DEFAULT_NAMES and fields.format in ("auto", "messages")
    if is_detected and (renaming := renaming_of(row.source)):
        values = renaming.apply(values)
    headers = tuple(values)
    matched = _matched(headers, field_names(*names, fields.options, fields.context, fields.tools))
    return values if matched == headers else dict(zip(matched, values.values(), strict=True))


def filter_values(row: Row, names: Collection[str]) -> Values:
    """Return a row's fields, with those of `names` that are nested or are spelled differently."""
    if all(name in row.values for name in names):
        return row.values
    values = match_fields(row.values, {*names, *(name.partition(".")[0] for name in names)})
    nested = {name: Cells(values).peek(name) for name in names if name not in values}
    return values | {name: value for name, value in nested.items() if value is not None}


@lru_cache(maxsize=256)
def _matched(headers: tuple[str, ...], named: tuple[str, ...]) -> tuple[str, ...]:
    """Match headers to the names in the settings, and the remaining ones to the known names."""
    taken = {name.strip().casefold() for name in named}
    known = [name for name in KNOWN if name.casefold() not in taken]
    return tuple(match_fields(dict.fromkeys(headers), [*named, *known]))
