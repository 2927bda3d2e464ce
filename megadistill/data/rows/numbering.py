"""Checks that a file counts the positions of its correct options as `letters_from` says."""

from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from functools import lru_cache
from itertools import islice
from pathlib import Path

from megadistill.config.rows import RowConfig
from megadistill.data.readers.files import BadRowError, Row, read_rows
from megadistill.data.rows.cells import Cells, as_scalar
from megadistill.data.rows.choices import read_question
from megadistill.data.rows.field_names import standard_values

NUM_DECISIVE = 500
"""The number of rows to inspect whose answer fits only one way of counting."""
MAX_STRAY = 5
"""The number of answers just outside the options that may be mere typing errors."""


def check_numbering(row: Row, fields: RowConfig) -> None:
    """Raise `ValueError` if the row's file counts options from the other number.

    Only the rows with the first or the last option show that. All others would get a wrong answer,
    so this is not a `BadRowError`, which callers may skip.
    """
    if fields.format == "medmcqa" or (fields.format == "choices" and fields.numbered):
        with suppress(OSError):  # The row may not come from a file.
            file = Path(row.source)
            if file.is_file():
                settings = fields.model_dump_json(include=set(RowConfig.model_fields))
                _check_file(file, file.stat().st_mtime_ns, settings)


@lru_cache(maxsize=1024)
def _check_file(file: Path, _modified: int, settings: str) -> None:
    fields = RowConfig.model_validate_json(settings)
    counts = Counter(islice(_starts(file, fields), NUM_DECISIVE))
    other = 1 - fields.letters_from
    fitting = counts[fields.letters_from]
    if counts[other] > min(fitting, MAX_STRAY + fitting // 10):
        raise ValueError(
            f"{file}: {counts[other]} answers fit their options only if option A is {other}, and "
            f"{fitting} only if it is {fields.letters_from}, so answers would be shifted by one. "
            f"Set `letters_from: {other}` in the row format, or correct the rows if they differ."
        )


def _starts(file: Path, fields: RowConfig) -> Iterator[int]:
    """Yield the number of option A for each row whose answer leaves no doubt about it."""
    for row in read_rows(file, is_lenient=fields.is_lenient):
        with suppress(BadRowError):
            cells = Cells(standard_values(row, fields))
            _, options = read_question(cells, fields)
            number = as_scalar(cells.peek("cop" if fields.format == "medmcqa" else fields.answer))
            is_unlabeled = number == 0 and 0 in map(as_scalar, fields.unlabeled or ())
            if options and number in (0, len(options)) and not is_unlabeled:
                yield int(number > 0)
