"""The benchmark files that an evaluation passes to its shards."""

import json
from pathlib import Path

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
from megadistill.support.hashing import content_hash, fingerprint


def known_items(benchmark: Benchmark, path: Path) -> KnownFile:
    """Identify a benchmark's file or directory by the content that is read.

    Downloading another split or release into the same directory must not change a shard's key.
    """
    files = published_in(benchmark, path)
    if not files:
        return KnownFile.of(path)
    return KnownFile(path=path.absolute(), content=content_hash([fingerprint(f) for f in files]))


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
