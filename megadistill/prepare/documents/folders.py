"""Decides which files of a folder or a pattern are documents."""

import glob
import os
import re
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import islice
from pathlib import Path

from megadistill.config import resolve_path
from megadistill.config.data import FileSource, Source
from megadistill.data.readers.files import DEFAULT, is_data_file, read_rows
from megadistill.data.readers.json_text import wrapping_key
from megadistill.data.readers.paths import DOCUMENTS, JSON, TEXTS, stem_of, suffix_of
from megadistill.data.readers.splits import files_of_split, splits_of_paths
from megadistill.data.readers.text import open_text
from megadistill.data.rows.document_rows import COLUMNS, EXAMPLE_FIELDS

_ABOUT_DATA = re.compile(r"readme|licen[cs]e|notice|citation|changelog|.*\.card", re.IGNORECASE)
_BOILERPLATE = re.compile(
    r"(?:LICEN[CS]E|COPYING|NOTICE|AUTHORS|ATTRIBUTION|CITATION)[-_A-Z\d.]*\.(?:md|rst|txt)"
    r"|(?i:attributions?|licen[cs]e|copyright|robots)\.txt"
)
_ASSET = re.compile(r"\.(?:png|jpe?g|gif|svg|webp|ico|css|js|map|woff2?|ttf|eot)")
_TOOL_FOLDERS = ("node_modules", "site-packages", "__MACOSX")
_BYPRODUCT = re.compile(r"meta|layout|manifest|content_list|_model\.")
_LAYOUT_FIELDS = frozenset(("page_idx", "bbox", "layout_dets", "element_id", "block_type"))
"""The fields with which MinerU, Marker and Unstructured place a block on its page."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Listing:
    """The files of a source, by their use."""

    documents: list[Path]
    """Empty if the source is a dataset with a few notes."""
    unread: list[Path]
    """The other files, except for images and the assets of a website."""
    is_converted: bool
    """Whether it has data files, and all are a converter's byproducts."""


def list_files(source: Source) -> Listing:
    """Sort a source's files into documents and the rest."""
    files = all_files(source)
    documents = [file for file in files if suffix_of(file) in DOCUMENTS]
    if len(files) > 1:
        documents = _without_copies([f for f in documents if not _BOILERPLATE.fullmatch(f.name)])
    stems = defaultdict(list)
    for file in documents:
        if not _ABOUT_DATA.fullmatch(stem_of(file)):
            stems[file.parent].append(stem_of(file))
    candidates = list(filter(is_data_file, files))
    anywhere = {stem for names in stems.values() for stem in names}
    data = [
        file
        for file in candidates
        if not _is_byproduct(file, stems[file.parent] or [*anywhere & {stem_of(file)}])
    ]
    if data:
        depth = min(len(file.parts) for file in files)
        at_top = (file for file in data if len(file.parts) == depth)
        is_dataset = sum(map(len, stems.values())) <= len(data) or any(map(_has_rows, at_top))
    else:
        is_dataset = all(map(_is_table, documents))
    return Listing(
        documents=[] if is_dataset else documents,
        unread=sorted(f for f in {*files} - {*documents} if not _ASSET.fullmatch(suffix_of(f))),
        is_converted=bool(candidates) and not data,
    )


def training_documents(files: Sequence[Path]) -> list[Path]:
    """Leave out the test and validation splits of a corpus that also has a `train` split.

    Unless most documents are in a split, a name such as `train.md` or `dev/` is a topic.
    """
    root = os.path.commonpath([file.parent for file in files])
    names = [file.relative_to(root) for file in files]
    words = {word for name in names for word in re.split(r"[\W_]", str(name).lower())}
    num_marked = sum(split is not None for split, _ in splits_of_paths(names))
    has_splits = "train" in words and 2 * num_marked > len(files)
    return files_of_split(files, Path(root), "train") if has_splits else list(files)


def first_lines(file: Path) -> list[str]:
    """Return the lines with text at the start of a file, or none if it cannot be read."""
    with suppress(OSError, ValueError), open_text(file, DEFAULT) as stream:
        return [line for line in stream.read(1 << 16).splitlines() if line.strip()]
    return []


def all_files(source: Source) -> list[Path]:
    """List the visible files at or below a source's path."""
    if not isinstance(source, FileSource):
        return []
    name = resolve_path(source.path)
    matches = [name] if os.path.lexists(name) else glob.glob(name, recursive=True)  # noqa: PTH207 - the pattern is absolute
    seen: set[Path] = set()
    return [file for match in sorted(matches) for file in _walk(Path(match), seen)]


def _walk(path: Path, seen: set[Path]) -> Iterator[Path]:
    """Yield the visible files at or below a path, each once even if links lead to it."""
    if (real := Path(os.path.realpath(path))) in seen:
        return
    seen.add(real)
    if not path.is_dir():
        yield path
        return
    try:
        is_our_output = (path / "config.yaml").exists() and (path / "FORMAT").exists()
        entries = [] if is_our_output else sorted(path.iterdir())
    except OSError as error:
        raise ValueError(f"{path}: cannot be read: {error.strerror}") from None
    for entry in entries:
        if not entry.name.startswith((".", "~$")) and entry.name not in _TOOL_FOLDERS:
            yield from _walk(entry, seen)


def _is_table(file: Path) -> bool:
    """Return whether a file is a spreadsheet's export, rather than prose with a few tabs."""
    lines = first_lines(file) if suffix_of(file) == ".txt" else []
    num_rows = sum(bool(re.search(r"[\w\"?]\t", line)) for line in lines)
    return 2 * num_rows > len(lines) or (num_rows > 0 and _has_rows(file))


def _without_copies(files: Sequence[Path]) -> list[Path]:
    """Leave out each file that needs converting and has a simpler copy beside it."""
    simplest: dict[Path, Path] = {}
    for file in sorted(files, key=lambda file: DOCUMENTS.index(suffix_of(file))):
        name = file.parent / stem_of(file)
        original = file.parent / re.sub(r"_(?:origin|layout|spans?)\Z", "", name.name)  # MinerU's.
        if original not in simplest:
            simplest.setdefault(name, file)
    kept = set(simplest.values())
    return [file for file in files if file in kept or suffix_of(file) in TEXTS]


def _is_byproduct(file: Path, stems: Sequence[str]) -> bool:
    """Return whether a data file only describes one of the documents that have `stems`."""
    if not stems or suffix_of(file) not in JSON:
        return False
    rows = _first_fields(file)
    fields = set().union(*rows)
    if fields & EXAMPLE_FIELDS:
        return False
    is_named_alike = file.name.startswith(tuple(stems)) or bool(_BYPRODUCT.search(file.name))
    is_object = len(rows) < 2 or wrapping_key(file, DEFAULT) is not None
    is_description = is_object or any(re.fullmatch(r"page(?:_n\w+|_id)?", f) for f in fields)
    return bool(fields & _LAYOUT_FIELDS) or (is_named_alike and is_description)


def _has_rows(file: Path) -> bool:
    """Return whether a file has a dataset's fields, unlike the settings of a documentation site."""
    return any(not names.isdisjoint((*EXAMPLE_FIELDS, *COLUMNS)) for names in _first_fields(file))


def _first_fields(file: Path) -> list[set[str]]:
    """Return the field names of a file's first two rows, as far as they can be read."""
    rows: list[set[str]] = []
    with suppress(ValueError):
        for row in islice(read_rows(file), 2):
            names = {str(name).strip().casefold() for name in row.values}
            rows.append(names - {"label"})
    return rows
