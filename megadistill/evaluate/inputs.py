"""The benchmark files that an evaluation passes to its shards."""

import json
from collections.abc import Iterable
from dataclasses import asdict, replace
from functools import partial
from itertools import islice
from pathlib import Path

from megadistill.common.utils.atomic import write_atomic
from megadistill.common.utils.hashing import content_hash, fingerprint, hash_of
from megadistill.config import EvaluateConfig
from megadistill.config.data import FileSource, PoolConfig, RowsSource, Source
from megadistill.config.inference import ServedConfig
from megadistill.config.rows import Location
from megadistill.data.overlap import find_overlap
from megadistill.data.readers.files import files_of
from megadistill.data.records import Record
from megadistill.data.rows.conversion import extra_columns
from megadistill.data.sources import for_split, read_pool
from megadistill.data.split import Splitter
from megadistill.evaluate.benchmarks import get_benchmark, locate_files
from megadistill.evaluate.benchmarks.environment import episode_item
from megadistill.evaluate.matching import WHOLE_KINDS
from megadistill.evaluate.projection import read_fields
from megadistill.evaluate.protocol import (
    LONGEST,
    Benchmark,
    Fields,
    Item,
    ItemOptions,
    data_files,
    items_of_rows,
    published_in,
)
from megadistill.evaluate.splits import trained_ids
from megadistill.launch.workflow.shards import KnownFile
from megadistill.migrations.files.id_split import sides_by_id
from megadistill.migrations.files.stored_reading import data_as_begun, source_as_begun
from megadistill.models.tokenizers import load_tokenizer


def known_items(benchmark: Benchmark, path: Path) -> KnownFile:
    """Identify a benchmark's file or directory by the content that is read.

    Downloading another split or release into the same directory must not change a shard's key.
    """
    files = data_files(benchmark, path)
    location = Location("data", str(path))
    if not published_in(benchmark, path) and files == files_of(location, split="test"):
        return KnownFile.of(path)
    return KnownFile(path=path.absolute(), content=content_hash([fingerprint(f) for f in files]))


def generated_items(config: EvaluateConfig, name: str) -> list[Item]:
    """Generate the items of a benchmark that has no data file, up to its `limit`."""
    settings = config.benchmarks[name]
    generate = get_benchmark(settings.resolved_kind(name)).generate
    assert generate is not None
    options = ItemOptions(seed=settings.seed, context_tokens=settings.context_tokens)
    return list(islice(generate(options), settings.limit))


def records_file(config: EvaluateConfig, name: str, directory: Path) -> Path:
    """Write a benchmark's `pool`, `source`, episodes or generated items to `directory`."""
    settings = config.benchmarks[name]
    if settings.environment is not None:
        items = map(episode_item, _episode_records(config, name))
        return _write_items(items, directory, "episodes")
    if settings.pool is not None:
        return heldout_file(config, settings.pool, directory)
    if settings.source is None:
        return _write_items(generated_items(config, name), directory, "generated")
    key = f"benchmarks.{name}"
    source = for_split(source_as_begun(settings.source, config.root), "test")
    metric = settings.metric(name)
    if metric and metric.kind in WHOLE_KINDS and isinstance(source, RowsSource):
        source = source.model_copy(update={"answer_form": source.answer_form or "json"})
    records = list(read_pool(PoolConfig(sources=[source]), key))
    if not records:
        raise ValueError(f"{key}.source: found no rows; check its `path` and `where`")
    return _write_records(records, directory, "source")


def _episode_records(config: EvaluateConfig, name: str) -> list[Record]:
    """Read an environment's rows as training does, with all of their fields."""
    settings = config.benchmarks[name]
    if settings.pool is not None:
        return unseen_records(config, settings.pool)[0]
    key = f"benchmarks.{name}"
    sources: list[Source]
    if settings.source is None:
        sources = [FileSource(path=str(f)) for f in locate_files("environment", settings.path)]
    else:
        sources = [settings.source]
    sources = [for_split(source_as_begun(source, config.root), "test") for source in sources]
    records = list(read_pool(PoolConfig(sources=sources), key, columns=True))
    if not records:
        raise ValueError(f"{key}.{settings.rows_key}: found no rows")
    return records


def heldout_file(config: EvaluateConfig, pool: str, directory: Path) -> Path:
    """Write a pool's held-out conversations to a file in `directory`, and return its path.

    Raises `ValueError` if there are none.
    """
    return _write_records(unseen_records(config, pool)[0], directory, "heldout")


def unseen_records(config: EvaluateConfig, pool: str) -> tuple[list[Record], set[str]]:
    """Return a pool's held-out records that no system was trained on, and the others' IDs."""
    key = f"data.pools.{pool}"
    assert config.data is not None
    data = data_as_begun(config.data, config.root)
    served = [system for system in config.systems.values() if isinstance(system, ServedConfig)]
    sides = None
    if data.split == "id" and served:
        sides = sides_by_id(pool, data, load_tokenizer(served[0].path), None)
    played = [b.environment for b in config.benchmarks.values() if b.environment and b.pool == pool]
    # As in training, a row's other fields decide its side only if a `reset` reads them.
    by_columns = any(one.import_path for one in played)
    read = partial(read_pool, data.pools[pool], key, columns=bool(played))
    overlap = find_overlap(data, {pool: read()}, [pool] if by_columns else [])
    splitter = Splitter(data, sides or overlap.sides.get(pool), by_columns=by_columns, pool=pool)
    heldout = [record for record in read() if splitter.holds_out(record, record.messages)]
    if not heldout:
        raise ValueError(f"{key}: no record is held out; increase data.heldout_fraction")
    seen = trained_ids(config, pool, heldout, by_columns=by_columns)
    return [record for record in heldout if record.id not in seen], seen


def _write_items(items: Iterable[Item], directory: Path, prefix: str) -> Path:
    # As a string, an item is safe from the conversions that readers apply to users' rows.
    return _write_rows(({"item": json.dumps(asdict(item))} for item in items), directory, prefix)


def _write_records(records: Iterable[Record], directory: Path, prefix: str) -> Path:
    rows = []
    for record in records:
        columns = extra_columns(replace(record, answer_fields={}))
        rows.append({"id": record.id, "messages": record.conversation, **columns})
    return _write_rows(rows, directory, prefix)


def _write_rows(rows: Iterable[Fields], directory: Path, prefix: str) -> Path:
    text = "".join(json.dumps(row) + "\n" for row in rows)
    file = directory / f"{prefix}-{hash_of([text.encode()])}.jsonl"
    if not file.exists():
        directory.mkdir(exist_ok=True)
        write_atomic(file, text)
    return file


def known_questions(benchmark: Benchmark, items: KnownFile, directory: Path) -> KnownFile:
    """Copy the questions to `directory` once, so that generation never opens the hidden tests.

    The copy keeps the content hash of the original, so shard keys do not change.
    """
    fields = benchmark.question_fields
    if fields is None:
        return items
    copy = directory / f"{content_hash([items.content, fields])}.jsonl"
    if not copy.exists():
        files = data_files(benchmark, items.path)
        rows = list(read_fields(files, fields, LONGEST))
        # Validate before copying, so that errors name the original file and row.
        list(items_of_rows(benchmark, rows, files))
        lines = [json.dumps(row.values, default=str) + "\n" for row in rows]
        directory.mkdir(exist_ok=True)
        write_atomic(copy, "".join(lines))
    return KnownFile(path=copy, content=items.content)
