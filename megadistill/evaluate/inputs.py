"""The benchmark files that an evaluation passes to its shards."""

import json
from dataclasses import replace
from pathlib import Path

from megadistill.compat.format_2_pools import released_pool
from megadistill.config import EvaluateConfig
from megadistill.config.inference import ServedConfig
from megadistill.data.formats import extra_columns
from megadistill.data.sources import read_pool
from megadistill.data.split import Splitter
from megadistill.data.tokenizer import load_tokenizer
from megadistill.evaluate.projection import read_fields
from megadistill.evaluate.protocol import (
    LONGEST,
    Benchmark,
    data_files,
    items_of_rows,
    published_in,
)
from megadistill.launch.workflow.shards import KnownFile
from megadistill.support.atomic import write_atomic
from megadistill.support.hashing import content_hash, fingerprint, hash_of


def known_items(benchmark: Benchmark, path: Path) -> KnownFile:
    """Identify a benchmark's file or directory by the content that is read.

    Downloading another split or release into the same directory must not change a shard's key.
    """
    files = published_in(benchmark, path)
    if not files:
        return KnownFile.of(path)
    return KnownFile(path=path.absolute(), content=content_hash([fingerprint(f) for f in files]))


def heldout_file(config: EvaluateConfig, pool: str, directory: Path) -> Path:
    """Write a pool's held-out conversations to a file in `directory`, and return its path.

    Raises `ValueError` if there are none.
    """
    key = f"data.pools.{pool}"
    data = config.data
    assert data is not None
    served = [system for system in config.systems.values() if isinstance(system, ServedConfig)]
    released = None
    if data.split == "id" and served:  # This split treats duplicates as version 0.2 read them.
        released = released_pool(pool, data, load_tokenizer(served[0].path), None).heldout
    splitter = Splitter(data, released)
    lines = []
    for record in read_pool(data.pools[pool], key):
        if splitter.holds_out(record, record.messages):
            columns = extra_columns(replace(record, answer_fields={}))
            row = {"id": record.id, "messages": record.conversation, **columns}
            lines.append(json.dumps(row) + "\n")
    if not lines:
        raise ValueError(f"{key}: no record is held out; increase data.heldout_fraction")
    text = "".join(lines)
    file = directory / f"heldout-{hash_of([text.encode()])}.jsonl"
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
