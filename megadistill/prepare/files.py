"""Selects and locates the input files of a dataset, on disk or in the Hugging Face cache."""

import logging
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from pathlib import Path

from megadistill.common.locate import TOKENIZER_FILES, NotCachedError, locate, split_hub_name
from megadistill.config.prepare import (
    ConversationsConfig,
    DataFilesConfig,
    PartConfig,
    PrepareConfig,
)
from megadistill.config.rows import Location
from megadistill.data.readers.files import Longest, Row, read_all
from megadistill.data.readers.files import files_of as files_at
from megadistill.data.readers.hub import HubFile, download_files, list_files
from megadistill.data.readers.paths import split_files
from megadistill.data.readers.splits import SplitFilter, selects_split
from megadistill.prepare.sampling import shard_order

log = logging.getLogger(__name__)
REMEDY = (
    "run `megadistill prepare CONFIG --download-only` on a machine with network access, and share "
    "its HF_HOME"
)


def check_sources(sources: Mapping[str, DataFilesConfig]) -> None:
    """Check all file patterns without downloading data. Raises one `ValueError` for all errors."""
    problems = []
    chosen: set[HubFile] = set()
    for name, source in sources.items():
        try:
            if source.hub is None:
                _matching(source.files, source)
            else:
                chosen.update(_first(_hub_files(source, download=True), source))
        except ValueError as error:
            problems.append(f"source of {name}: {error}")
    if problems:
        raise ValueError("\n".join(problems))
    if chosen:
        gigabytes = sum(file.size for file in chosen) / 1e9
        log.info("The config reads %d files from the Hub (%.2f GB).", len(chosen), gigabytes)


def files_of(source: DataFilesConfig, *, download: bool = False) -> list[Path]:
    """Return the source's files in order, or only its `shards` if that is set.

    Hub files are read from the cache, which `download` fills. Raises `ValueError` if a file is
    missing.
    """
    if source.hub is None:
        return _first(_matching(source.files, source), source)
    chosen = _first(_hub_files(source, download=download), source)
    return _matching(map(str, download_files(chosen, download=download, remedy=REMEDY)), source)


def further_files(source: DataFilesConfig) -> Iterator[Path]:
    """Yield the files beyond the source's `shards` in a fixed order, downloading each on demand."""
    if source.hub is None:
        yield from _rest(_matching(source.files, source), source)
        return
    for file in _rest(_hub_files(source, download=False), source):
        log.info("Too few usable rows so far; adding %s (%.2f GB).", file.path, file.size / 1e9)
        yield from _matching(map(str, download_files([file], remedy=REMEDY)), source)


def commit_of(source: DataFilesConfig) -> str | None:
    """Return `org/name@COMMIT` for a cached Hub source, and None for local files."""
    if source.hub is None:
        return None
    file = _hub_files(source, download=False)[0]
    return f"{file.repository}@{file.commit}"


def tokenizer_directory(model: str, *, download: bool = False) -> Path:
    """Return the directory of a model's tokenizer. The weights are not downloaded."""
    try:
        return locate("model", model, key="tokenizer", files=TOKENIZER_FILES, download=download)
    except NotCachedError as error:
        raise ValueError(
            f"tokenizer: {model!r} is neither a directory nor in the Hugging Face "
            f"cache{error.reason}; {REMEDY}, or count words instead of tokens with tokenizer=null"
        ) from error


def _hub_files(source: DataFilesConfig, *, download: bool) -> list[HubFile]:
    assert source.hub is not None
    repository, pinned = split_hub_name(source.hub)
    revision = pinned if pinned and source.revision == "main" else source.revision
    files = list_files(
        repository,
        source.files,
        revision=revision,
        key="files",
        download=download,
        remedy=REMEDY,
        split=None if source.all_splits else "train",
    )
    if source.shards is not None and not files[0].is_listed:
        # Choosing among the cached files would make the sample depend on the cache's contents.
        raise ValueError(
            f"shards: the Hugging Face cache has no listing of {repository} to choose from; "
            f"{REMEDY}"
        )
    return files


def _first[File: (Path, HubFile)](files: Sequence[File], source: DataFilesConfig) -> list[File]:
    count = source.shards or len(files)
    return [files[index] for index in shard_order(len(files), count)[:count]]


def _rest[File: (Path, HubFile)](files: Sequence[File], source: DataFilesConfig) -> list[File]:
    count = source.shards or len(files)
    return [files[index] for index in shard_order(len(files), count)[count:]]


def _matching(patterns: Iterable[str], source: DataFilesConfig) -> list[Path]:
    if source.all_splits:
        return [file for one in patterns for file in files_at(Location("data", one), key="files")]
    return [file for pattern in patterns for file in split_files(pattern, "train", key="files")]


def split_filter(
    files: Sequence[Path], longest: Longest, part: PartConfig | ConversationsConfig
) -> Callable[[Row], bool]:
    """Return a test that rejects the rows whose column marks them as test or validation data."""
    row = part.row if isinstance(part, PartConfig) else part
    if part.source.all_splits or row.all_splits or selects_split(part.where):
        return lambda _: True
    return SplitFilter(lambda: read_all(files, longest), "train").keeps


def line_length_limit(config: PrepareConfig) -> Longest:
    """Return the configured limit on the length of an input line."""
    return Longest(config.max_line_mib << 20, "max_line_mib")
