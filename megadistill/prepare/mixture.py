"""Samples the number of records that the config requests from each part of a data mixture."""

from collections.abc import Iterable, Iterator, Sequence
from itertools import islice
from pathlib import Path

from megadistill.config import PrepareConfig
from megadistill.config.prepare import MixtureConfig, PartConfig
from megadistill.data.readers.files import Longest, Row, count_rows, read_all, read_rows, stems_of
from megadistill.data.records import Record
from megadistill.prepare.cleaning import Cleaner, describe_dropped
from megadistill.prepare.files import files_of, further_files, line_length_limit, split_filter
from megadistill.prepare.sampling import draw_rows, largest_remainder

SPARE = 1.25
"""Initial oversampling factor, to allow for dropped rows. More are drawn if that is not enough."""


def quotas(recipe: MixtureConfig) -> dict[str, int | None]:
    """Return the number of records to take from each part. None means all of them."""
    if recipe.total is None:
        return {name: part.count for name, part in recipe.parts.items()}
    weights = {name: part.weight or part.count or 0 for name, part in recipe.parts.items()}
    return dict(largest_remainder(weights, recipe.total))


def mix(config: PrepareConfig, recipe: MixtureConfig, cleaner: Cleaner) -> Iterator[Record]:
    """Yield the clean records of every part. Raises `ValueError` when a part has too few."""
    longest = line_length_limit(config)
    for name, quota in quotas(recipe).items():
        part = recipe.parts[name]
        if quota is None:
            files = files_of(part.source)
            keeps = split_filter(files, longest, part)
            rows = filter(keeps, read_all(files, longest))
            yield from _clean(rows, name, part, cleaner)
        else:
            yield from _sample(config, name, part, quota, cleaner)


def _sample(
    config: PrepareConfig, name: str, part: PartConfig, quota: int, cleaner: Cleaner
) -> Iterator[Record]:
    """Yield `quota` records from the part's shards, adding more files if those are not enough."""
    count = cleaner.counts[name]
    files = files_of(part.source)
    further = further_files(part.source)
    longest = line_length_limit(config)
    keeps = split_filter(files, longest, part)
    while True:
        missing = quota - count.kept
        rows = filter(keeps, _draw(files, longest, missing, (config.seed, name)))
        yield from islice(_clean(rows, name, part, cleaner), missing)
        if count.kept == quota:
            return
        # If files yield nothing, the config is probably wrong and more downloads would not help.
        made_progress = quota - count.kept < missing
        files = list(islice(further, 1)) if made_progress else []
        if not files:
            raise ValueError(
                f"recipe.parts.{name}: found {count.kept} usable records among {count.read} rows, "
                f"expected {quota}{describe_dropped([count])}. Lower its `count` or "
                "`recipe.total`, or add more files."
            )
        count.added_files += files


def _clean(rows: Iterable[Row], name: str, part: PartConfig, cleaner: Cleaner) -> Iterator[Record]:
    for row in rows:
        record = cleaner.read(row, part.row, name, prompt_only=part.prompts_only, conditions=part)
        if record is not None and cleaner.is_new(record) and cleaner.takes(record):
            yield record


def _draw(
    files: Sequence[Path], longest: Longest, quota: int, salt: tuple[int, str]
) -> Iterator[Row]:
    """Yield all rows in random order, reading them lazily in batches of growing size."""
    sizes = [count_rows(file, longest) for file in files]
    seen = 0
    wanted = int(quota * SPARE) + 16
    while seen < sum(sizes):
        locations = draw_rows(sizes, wanted, *salt)[seen:]
        rows = _rows_at(files, longest, locations)
        yield from (rows.pop(location) for location in locations if location in rows)
        seen += len(locations)
        wanted *= 2


def _rows_at(
    files: Sequence[Path], longest: Longest, locations: Sequence[tuple[int, int]]
) -> dict[tuple[int, int], Row]:
    """Read the rows at the given (file index, row number) locations, in one pass per file."""
    rows = {}
    for index, (file, stem) in enumerate(zip(files, stems_of(files), strict=True)):
        wanted = {number for file_index, number in locations if file_index == index}
        if wanted:
            for row in read_rows(file, longest, wanted, stem):
                rows[index, row.number] = row
    return rows
