"""Read a pool's records from packaged sets, generated tasks, files, datasets or user code."""

import json
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import replace
from itertools import islice
from typing import Any

from megadistill.config.data import (
    CustomSource,
    DatasetSource,
    FileSource,
    PackagedSource,
    PoolConfig,
    ReasoningGymSource,
    RowsSource,
)
from megadistill.data.files import Row, files_of, read_all
from megadistill.data.formats import to_record
from megadistill.data.records import Record
from megadistill.support.extensions import ExtensionError, load_function, under_key, user_code
from megadistill.support.hashing import content_hash, fingerprint, hash_of
from megadistill.support.imports import explained_imports

COMPOSITE = "composite"
"""The reasoning-gym task that mixes other tasks. It needs a config, so it is not a default."""
NUM_REPEATED = 100
"""Records of a custom source that are read twice, to check that it is deterministic."""


def read_pool(config: PoolConfig, key: str = "data.pools") -> Iterator[Record]:
    """Yield all records of a pool as chats, source by source, in a deterministic order.

    Raises `ValueError` with the file and row of a bad record, or with `key` for a duplicate ID.
    """
    seen: set[str] = set()
    for index, source in enumerate(config.sources):
        with under_key(f"{key}.sources[{index}]"):
            for record in _READERS[type(source)](source):
                if record.id in seen:
                    raise ValueError(
                        f"{key}: two records have the id {record.id!r}. Make the ids unique, or "
                        "set `row: {format: auto}` to identify records by file and row."
                    )
                seen.add(record.id)
                is_medical = config.template == "medical"
                turns = record.medical_messages if is_medical else record.messages
                yield replace(record, prompt=turns, options=None)


def check_pool(config: PoolConfig, name: str) -> None:
    """Read a whole pool. Raises `ValueError` as `read_pool` does, and if the pool is empty."""
    if not deque(read_pool(config, f"data.pools.{name}"), maxlen=1):
        raise ValueError(f"data.pools.{name}: its sources have no records")


def pool_fingerprints(config: PoolConfig, name: str) -> tuple[str, ...]:
    """Hash the inputs of a pool: each file, and the records of each custom source."""
    hashes: list[str] = []
    for index, source in enumerate(config.sources):
        hashes += map(fingerprint, files_of(source.location))
        if isinstance(source, CustomSource):
            with under_key(f"data.pools.{name}.sources[{index}]"):
                hashes.append(hash_of(repr(record).encode() for record in _read_custom(source)))
    return tuple(hashes)


def load_source(source: CustomSource) -> Callable[[], Any]:
    """Import the function of a custom source and bind its `kwargs`, without calling it."""
    return load_function(source)


def _read_packaged(source: PackagedSource) -> Iterator[Record]:
    for row in read_all(files_of(source.location)):
        values = row.values
        if source.name == "general":
            yield Record(id=values["id"], prompt=values["prompt"])
            continue
        letter = values["answer"]
        options = values["options"]
        answer = f"{values['explanation']}\n\nFinal answer: {letter}. {options[letter]}"
        yield Record(id=values["id"], prompt=values["question"], options=options, answer=answer)


def _read_reasoning_gym(source: ReasoningGymSource) -> Iterator[Record]:
    import reasoning_gym  # noqa: PLC0415 - optional, and slow to import
    from reasoning_gym.factory import DATASETS  # noqa: PLC0415

    tasks = source.tasks or sorted(DATASETS.keys() - {COMPOSITE})
    unknown = [task for task in tasks if task not in DATASETS]
    if unknown:
        raise ValueError(f"tasks: found {unknown}, which reasoning-gym does not provide")
    per_task = -(-source.size // len(tasks))
    for task in tasks:
        data = reasoning_gym.create_dataset(task, size=per_task, seed=source.seed)
        for index in range(per_task):
            entry = data[index]
            answer = entry["answer"]
            yield Record(
                id=f"{task}-{source.seed}-{index}",
                prompt=entry["question"],
                answer=None if answer is None else str(answer),
            )


def _read_files(source: FileSource) -> Iterator[Record]:
    return _to_records(source, read_all(files_of(source.location)))


def _read_dataset(source: DatasetSource) -> Iterator[Record]:
    name = "/".join(part for part in (source.path, source.subset, source.split) if part)
    rows = (
        Row(source=f"dataset {name}", stem=name, number=number, content=values)
        for number, values in enumerate(_load_dataset(source), start=1)
    )
    return _to_records(source, rows)


def _read_custom(source: CustomSource) -> Iterator[Record]:
    # Every trainer rank calls the function at every start, and all must get the same rows.
    expected = list(islice(_to_records(source, _custom_rows(source)), NUM_REPEATED))
    records = _to_records(source, _custom_rows(source))
    if list(islice(records, NUM_REPEATED)) != expected:
        raise ExtensionError(
            f"import_path: {source.import_path} yielded different rows when it was called again. "
            "It must be deterministic; use a generator with a fixed seed, such as random.Random(0)."
        )
    yield from expected
    yield from records


def _custom_rows(source: CustomSource) -> Iterator[Row]:
    function = load_source(source)
    # Default IDs depend on the kwargs, so that one function can serve several sources of a pool.
    stem = f"{source.import_path.partition(':')[2]}-{content_hash(source.kwargs)[:8]}"
    with user_code(source.import_path):
        rows = function()
        if not isinstance(rows, Iterable) or isinstance(rows, str | Mapping):
            raise ExtensionError(
                f"import_path: {source.import_path} returned {type(rows).__name__}, expected an "
                "iterable with one dict per row."
            )
        for number, values in enumerate(rows, start=1):
            content = dict(values) if isinstance(values, Mapping) else values
            yield Row(source=source.import_path, stem=stem, number=number, content=content)


def _to_records(source: RowsSource, rows: Iterable[Row]) -> Iterator[Record]:
    selected = _matching_rows(source, rows) if source.where else rows
    unseen = {source.answer, source.options} - {None} if source.row is None else set()
    row = None
    for row in islice(selected, source.limit):
        record = to_record(row, source.row or source)
        unseen -= row.values.keys()
        yield record
    if unseen and row is not None:  # Some rows may lack a field, but if all do, it is a typo.
        raise ValueError(f"{row.source}: no row has a field {min(map(str, unseen))!r}")


def _matching_rows(source: RowsSource, rows: Iterable[Row]) -> Iterator[Row]:
    """Yield the rows that match `where`. If none does, raise `ValueError` with the values seen."""
    where = source.where
    seen: dict[str, set[str]] = {field: set() for field in where}
    has_match = False
    for row in rows:
        values = {field: _as_text(row.values[field]) for field in where if field in row.values}
        if values == where:
            has_match = True
            yield row
        elif not has_match:
            for field, value in values.items():
                seen[field].add(value)
    if not has_match:
        origin = getattr(source, "path", None) or getattr(source, "import_path", "")
        examples = "; ".join(
            f"{name}: {sorted(values)[:10] or 'none'}" for name, values in seen.items()
        )
        raise ValueError(f"{origin}: where: no row has {dict(where)}; found {examples}")


def _as_text(value: Any) -> str:
    """Format a field's value as it is written in `where`: true, 3, or the string itself."""
    return value if isinstance(value, str) else json.dumps(value, default=str)


def _load_dataset(source: DatasetSource) -> Any:  # `datasets` has no type annotations
    import datasets  # noqa: PLC0415 - slow to import, rarely needed

    (directory,) = files_of(source.location)
    is_saved = any((directory / name).is_file() for name in ("state.json", "dataset_dict.json"))
    try:
        with explained_imports():
            if not is_saved:
                return datasets.load_dataset(str(directory), source.subset, split=source.split)
            saved = datasets.load_from_disk(str(directory))
    # RuntimeError means that the dataset is a script, which is never run.
    except (OSError, ValueError, RuntimeError, datasets.exceptions.DatasetsError) as error:
        cause = f": {error.__cause__}" if error.__cause__ else ""
        raise ValueError(f"dataset {source.path}: cannot be read: {error}{cause}") from error
    splits = saved if isinstance(saved, datasets.DatasetDict) else {"train": saved}
    if source.subset is not None or source.split not in splits:
        raise ValueError(
            f"dataset {source.path}: found subset {source.subset} and split {source.split!r}, "
            f"expected no subset and one of {sorted(splits)}"
        )
    return splits[source.split]


_READERS: Mapping[type, Callable[[Any], Iterator[Record]]] = {
    PackagedSource: _read_packaged,
    ReasoningGymSource: _read_reasoning_gym,
    FileSource: _read_files,
    DatasetSource: _read_dataset,
    CustomSource: _read_custom,
}
