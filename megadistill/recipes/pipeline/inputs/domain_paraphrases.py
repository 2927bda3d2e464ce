"""Reads the other wordings that a domain's rows give for their questions."""

from collections.abc import Iterator
from itertools import islice

from megadistill.config.data import RowsSource, Source
from megadistill.config.rows import field_names
from megadistill.data.readers.literals import parsed
from megadistill.data.readers.raw_rows import Row, match_fields
from megadistill.data.rows.cells import Cells, is_blank
from megadistill.data.source_settings import INSPECTED_ROWS
from megadistill.data.sources import source_rows

FIELDS = (
    *("paraphrased_question", "paraphrased_questions", "paraphrased_prompt", "paraphrase_prompts"),
    *("rephrased_question", "rephrase_prompt", "reworded_question", "question_paraphrase"),
    *("paraphrase", "paraphrases", "rephrase"),
)


def paraphrase_field(source: Source, name: str | None) -> str | None:
    """Check the field that the user named, or else look for one. Raises `ValueError`."""
    rows = source_rows(source) if isinstance(source, RowsSource) else iter(())
    if name is not None:
        if not any(_texts(row, name) for row in rows):
            raise ValueError(
                f"domain.paraphrase: found {name!r}, but no row has a text or a list of texts in "
                "a field of that name."
            )
        return name
    if not isinstance(source, RowsSource):
        return None
    used = field_names(source.prompt, source.answer, source.context, source.ignore)
    if source.row is not None:
        values = source.row.model_dump().values()
        used += tuple(one for one in values if isinstance(one, str))
    free = set(map(_letters, FIELDS)).difference(map(_letters, used))
    cells = ((row, str(field)) for row in islice(rows, INSPECTED_ROWS) for field in row.values)
    return next((one for row, one in cells if _letters(one) in free and _texts(row, one)), None)


def read_paraphrases(source: RowsSource, name: str) -> Iterator[tuple[str, list[str]]]:
    """Yield each row's bare question, which is empty for a chat, and its paraphrases."""
    fields = (source.row.question if source.row else source.prompt, "question", "instruction")
    for row in source_rows(source):
        question = next((text for field in fields for text in _texts(row, field)), "")
        yield question, _texts(row, name)


def _letters(name: str) -> str:
    return "".join(filter(str.isalpha, name.casefold()))


def _texts(row: Row, name: str) -> list[str]:
    value = Cells(match_fields(row.values, [name])).peek(name)
    values = members if isinstance(members := parsed(value), list) else [value]
    return [one.strip() for one in values if isinstance(one, str) and not is_blank(one)]
