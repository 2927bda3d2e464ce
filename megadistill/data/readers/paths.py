"""Resolves a path, directory or pattern to the data files in it, and names their formats."""

import os
from collections import Counter
from collections.abc import Sequence
from itertools import islice
from pathlib import Path

from megadistill.common.locate import locate
from megadistill.common.utils.model_files import check_content, read_settings
from megadistill.config import resolve_path
from megadistill.config.notices import warn_once
from megadistill.config.rows import Location, Split
from megadistill.data.readers.limits import DEFAULT
from megadistill.data.readers.splits import best_split, files_of_split, split_named
from megadistill.data.readers.text import COMPRESSED as _CODECS
from megadistill.data.readers.text import open_text

JSON = (".jsonl", ".json", ".ndjson")
DELIMITED = (".csv", ".tsv")
WORKBOOKS = (".xlsx", ".xlsm")
BINARY = (".parquet", ".arrow", *WORKBOOKS)
SUFFIXES = (*JSON, *DELIMITED, *BINARY)
MARKDOWN = (".md", ".markdown", ".mdx")
TEXTS = (*MARKDOWN, ".txt", ".text", ".rst")
HTML = (".html", ".htm", ".xhtml")
DOCUMENTS = (*TEXTS, *HTML, ".docx", ".pdf")
"""The types of documents, from the one that is read most reliably."""
_OTHER_DOCUMENTS = (".doc", ".odt", ".rtf", ".ppt", ".pptx", ".epub", ".tex", ".adoc")
_CONVERT_ADVICE = "Convert documents to Markdown, HTML, DOCX or PDF first."
DOCUMENTS_ADVICE = (
    "To train or test on documents, first turn them into questions and answers with `megadistill "
    "data questions`. `recover` and `specialize` do that with their domain."
)
COMPRESSED = tuple(_CODECS)
KNOWN = f"one of {', '.join(SUFFIXES)} (text files may be compressed as {' or '.join(COMPRESSED)})"
_PREFERRED = (".jsonl", ".json", ".parquet", ".csv")
"""A file of another type with the same stem as one of these is taken to be a copy of it."""
_METADATA = {
    *("dataset_info.json", "dataset_infos.json", "dataset_dict.json", "state.json"),
    *("dataset-metadata.json", "datapackage.json", "croissant.json", "readme.md"),
}
_OTHER_SPREADSHEETS = (".xls", ".xlsb", ".ods", ".numbers")


def files_of(
    location: Location | None, *, key: str = "path", download: bool = True, split: Split = "train"
) -> list[Path]:
    """Resolve a path, directory, glob pattern or packaged dataset to a sorted list of files.

    A directory from `save_to_disk` resolves to its Arrow files, and to those of `split` if it has
    several splits. A Hugging Face dataset resolves to its directory, and a generated source (no
    location) to an empty list. Raises `ValueError` if nothing matches or a file cannot be read.
    Other directories give the files of all splits, so read rows from `split_files` instead.
    """
    if location is None:
        return []
    kind, name, revision = location
    if kind == "dataset":
        return [locate(kind, name, key=key, revision=revision, download=download)]
    pattern = Path(resolve_path(name))
    if any(wildcard in name for wildcard in "*?[") and not pattern.exists():
        matches = sorted(Path(pattern.anchor).glob(str(pattern.relative_to(pattern.anchor))))
        paths = [path for path in matches if not _is_companion(path)]
        files = [file for path in paths for file in _saved_files(path, key, split) or [path]]
    elif (path := locate(kind, name, key=key)).is_dir():
        files = _saved_files(path, key, split) or _directory_files(path)
    else:
        files = [path]
    if not files:
        advice = _folder_advice(pattern)
        raise ValueError(f"{key}: found no data file at {name!r}, expected {KNOWN}.{advice}")
    for file in files:
        try:
            check_content(file, "data")
            _check_type(file, key)
        except OSError as error:
            raise ValueError(f"{key}: {file} cannot be read: {error.strerror or error}") from None
    return files


def split_files(name: str, split: Split, *, key: str = "path") -> list[Path]:
    """Resolve a path as `files_of` does, and keep only the files of one split."""
    files = files_of(Location("data", name), key=key, split=split)
    return files_of_split(files, Path(resolve_path(name)), split)


def stems_of(files: Sequence[Path]) -> list[str]:
    """Return each file's prefix for default row IDs: its stem, or folder and name if ambiguous."""
    counts = Counter(map(stem_of, files))
    return [
        stem_of(file) if counts[stem_of(file)] == 1 else f"{file.parent.name}-{file.name}"
        for file in files
    ]


def is_data_file(file: Path) -> bool:
    """Return whether a file name denotes a data file, as opposed to metadata or a lock file."""
    return suffix_of(file) in SUFFIXES and not _is_companion(file)


def suffix_of(file: Path) -> str:
    """Return the file's suffix in lower case, ignoring a compression suffix on a text file."""
    suffix = _uncompressed(file).suffix.lower()
    return file.suffix.lower() if suffix in BINARY else suffix


def stem_of(file: Path) -> str:
    """Return the file's name without its suffix and compression suffix."""
    return _uncompressed(file).stem


def count_types(files: Sequence[Path]) -> str:
    """Say how many files there are of each type, with an example."""
    examples = {suffix_of(file): file.name for file in reversed(files)}
    return ", ".join(
        f"{count} {suffix or 'other'} file(s) such as {examples[suffix]!r}"
        for suffix, count in Counter(map(suffix_of, files)).most_common()
    )


def _folder_advice(folder: Path) -> str:
    """Say what a folder without data files holds instead, going by its first entries."""
    files = [
        path
        for path in sorted(islice(folder.rglob("*.*"), 1000))
        if not any(part.startswith(".") for part in path.relative_to(folder).parts)
        and os.path.isfile(path)  # noqa: PTH113 - it ignores a lack of permission
        and not _is_companion(path)
    ]
    if not files:
        return ""
    suffixes = set(map(suffix_of, files))
    if not suffixes.isdisjoint(SUFFIXES):
        advice = "Name a subfolder, or choose the files with a pattern such as FOLDER/**/*.jsonl."
    elif any(suffix_of(file) in DOCUMENTS and file.parent == folder for file in files):
        advice = DOCUMENTS_ADVICE
    else:
        advice = (
            DOCUMENTS_ADVICE
            if suffixes <= {*DOCUMENTS}
            else f"Save rows as JSONL. {_CONVERT_ADVICE}"
        )
    return f" It has {count_types(files)}. {advice}"


def _uncompressed(file: Path) -> Path:
    return Path(file.stem) if file.suffix.lower() in COMPRESSED else file


def _is_companion(file: Path) -> bool:
    """Return whether a file is a dataset's metadata or card, or is left by Excel or macOS."""
    name = file.name.lower()
    return (
        name in _METADATA
        or name.endswith((".card.json", ".card.md"))
        or name.startswith(("~$", "._", ".~lock.", ".ds_store"))
    )


def _check_type(file: Path, key: str) -> None:
    suffix = suffix_of(file)
    if suffix in SUFFIXES:
        return
    if suffix == ".txt":  # Excel saves "Unicode Text" and "Text (Tab delimited)" as .txt.
        with open_text(file, DEFAULT) as stream:
            if "\t" in stream.read(1 << 16):
                return
    advice = " Save it as .xlsx or as CSV UTF-8." if suffix in _OTHER_SPREADSHEETS else ""
    if suffix in DOCUMENTS:
        advice = f" {DOCUMENTS_ADVICE}"
    elif suffix in _OTHER_DOCUMENTS:
        advice = f" {_CONVERT_ADVICE}"
    raise ValueError(
        f"{key}: {str(file)!r} has an unsupported file type, expected {KNOWN}.{advice}"
    )


def _directory_files(directory: Path) -> list[Path]:
    """List a directory's data files, without those that probably hold the same rows again."""
    members = sorted(file for file in directory.iterdir() if not _is_companion(file))
    files = [file for file in members if is_data_file(file)]
    preferred = [file for file in files if _uncompressed(file).suffix in _PREFERRED]
    stems = set(map(stem_of, preferred))
    sources = (*WORKBOOKS, ".arrow") if preferred else ()
    skipped = [
        file
        for file in members
        if suffix_of(file) in (*sources, *_OTHER_SPREADSHEETS)
        or (file in files and file not in preferred and stem_of(file) in stems)
    ]
    files = [file for file in files if file not in skipped]
    if not files:
        return skipped  # These get the error that says how to convert them.
    if skipped:
        warn_once(
            f"{directory}: not reading {[file.name for file in skipped]}, which may be copies of "
            "the other files. To read one, name it as a source of its own."
        )
    return files


def _saved_files(directory: Path, key: str, split: Split) -> list[Path]:
    """List the Arrow files of a directory from `save_to_disk`, and nothing for any other path."""
    if splits := read_settings(directory / "dataset_dict.json").get("splits"):
        marks = {str(name): split_named(str(name)) for name in splits}
        names = {kind: name for name, (kind, topic) in marks.items() if kind and not topic}
        chosen = split if split in splits else names.get(best_split(names, split) or split)
        if chosen is None and len(splits) > 1:
            raise ValueError(
                f"{key}: {directory} has the splits {splits} and none called {split!r}. Name one, "
                f"as in {directory / str(splits[0])}."
            )
        directory /= chosen or str(splits[0])
    is_saved = (directory / "state.json").is_file() and any(directory.glob("*.arrow"))
    if not is_saved:
        return []
    # The directory may also hold Arrow files that `map` and `filter` have cached.
    try:
        entries = read_settings(directory / "state.json")["_data_files"]
        return [directory / entry["filename"] for entry in entries]
    except KeyError, TypeError:
        raise ValueError(
            f"{key}: {directory / 'state.json'} does not list the data files. Save the dataset "
            "again."
        ) from None
