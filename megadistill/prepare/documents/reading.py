"""Reads documents from text and Markdown files, or from a column of any data file."""

import glob
import os
import re
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from itertools import islice
from pathlib import Path

from megadistill.config import resolve_path
from megadistill.config.data import FileSource, RowsSource, Source
from megadistill.config.documents import DocumentSettings
from megadistill.data.readers.files import DEFAULT, is_data_file, read_rows
from megadistill.data.readers.notices import warn_once
from megadistill.data.readers.paths import DOCUMENTS, MARKDOWN, stem_of, suffix_of
from megadistill.data.readers.raw_rows import match_fields
from megadistill.data.readers.text import open_text
from megadistill.data.rows.cells import Cells, is_blank
from megadistill.data.rows.document_rows import COLUMNS, EXAMPLE_FIELDS, SAMPLE_ROWS, text_column
from megadistill.data.sources import source_rows
from megadistill.support.model_files import check_content

UNREAD = (".pdf", ".doc", ".docx", ".odt", ".rtf", ".pptx", ".epub", ".html", ".htm", ".tex")
"""Types of documents that the user must convert first."""
TITLES = ("title", "metadata.title", "heading", "headline")
_ABOUT_DATA = re.compile(r"readme|licen[cs]e|notice|citation|changelog|.*\.card", re.IGNORECASE)
_TOOL_FOLDERS = ("node_modules", "site-packages", "__MACOSX")
_UNDECODED = re.compile("[\ud800-\udfff]")


@dataclass(frozen=True, slots=True, kw_only=True)
class Document:
    """A file's or a row's text."""

    name: str
    """The file's path within its folder, or the row's ID."""
    text: str
    title: str = ""
    """The title to use if the text does not start with one."""
    is_markdown: bool = False


def text_files(source: Source) -> list[Path]:
    """List a source's text and Markdown files, or nothing if it is a dataset with a few notes."""
    files = _all_files(source)
    texts = [file for file in files if suffix_of(file) in DOCUMENTS]
    data = list(filter(is_data_file, files))
    if not data:
        return [] if all(map(_is_table, texts)) else texts
    num_documents = sum(not _ABOUT_DATA.fullmatch(stem_of(file)) for file in texts)
    depth = min(len(file.parts) for file in files)
    at_top = (file for file in data if len(file.parts) == depth)
    return texts if num_documents > len(data) and not any(map(_has_rows, at_top)) else []


def read_documents(source: Source, settings: DocumentSettings, key: str = "") -> Iterator[Document]:
    """Yield a source's documents in a fixed order. Raises `ValueError` with the file or row.

    `key` is the prefix of the settings in messages, such as `domain.documents.`.
    """
    assert isinstance(source, RowsSource)
    files = [] if settings.column else text_files(source)
    if not files:
        yield from _read_column(source, settings.column, key)
        return
    root = Path(os.path.commonpath([file.parent for file in files]))
    if source.where:
        raise ValueError(
            f"{root}: text files have no fields for `where`. Use a pattern as the path."
        )
    others = (f for f in _all_files(source) if suffix_of(f) in UNREAD or is_data_file(f))
    if unread := Counter(map(suffix_of, others)):
        counts = ", ".join(f"{count} {suffix}" for suffix, count in unread.most_common())
        warn_once(f"{root}: not reading {counts} file(s). To use them, convert them to Markdown.")
    for file in files[: source.limit]:
        name = _UNDECODED.sub("?", str(file.relative_to(root)))
        yield Document(
            name=name,
            text=_read_file(file, settings.encoding, key),
            title=re.sub(r"[_\s-]+", " ", stem_of(Path(name))),
            is_markdown=suffix_of(file) in MARKDOWN,
        )


def first_lines(file: Path) -> list[str]:
    """Return the lines with text at the start of a file, or none if it cannot be read."""
    with suppress(OSError, ValueError), open_text(file, DEFAULT) as stream:
        return [line for line in stream.read(1 << 16).splitlines() if line.strip()]
    return []


def _all_files(source: Source) -> list[Path]:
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


def _has_rows(file: Path) -> bool:
    """Return whether a file has a dataset's fields, unlike the settings of a documentation site."""
    with suppress(ValueError):
        for row in islice(read_rows(file), 1):
            names = {str(name).strip().casefold() for name in row.values} - {"label"}
            return not names.isdisjoint((*EXAMPLE_FIELDS, *COLUMNS))
    return False


def _read_file(file: Path, encoding: str | None, key: str) -> str:
    try:
        if file.stat().st_size:
            check_content(file, "data")
        with open_text(file, DEFAULT) as stream:
            text = stream.read(DEFAULT.size + 1)
        if len(text) > DEFAULT.size:
            raise ValueError(f"{file}: is larger than {DEFAULT.size >> 20} MiB. Split it.")
        if encoding and _UNDECODED.search(text):
            text = text.encode(errors="surrogateescape").decode(encoding)
    except (OSError, UnicodeError) as error:
        raise ValueError(f"{file}: cannot be read: {error}") from None
    if "\0" in text:
        raise ValueError(f"{file}: expected text, but found binary data.")
    if match := _UNDECODED.search(text):
        line = 1 + text.count("\n", 0, match.start())
        raise ValueError(
            f"{file}: line {line} is not UTF-8. Save the file as UTF-8, or name its encoding, as "
            f"in {key}encoding=cp1252."
        )
    return text.rstrip("\x1a")  # DOS tools end a file with it.


def _read_column(source: RowsSource, column: str | None, key: str) -> Iterator[Document]:
    column = column or text_column(source, list(islice(source_rows(source), SAMPLE_ROWS))) or "text"
    num_blank = 0
    has_text = False
    row = None
    for row in source_rows(source):
        cells = Cells(match_fields(row.values, (column, "id", *TITLES)))
        text = cells.peek(column)
        if isinstance(text, list) and all(isinstance(part, str) for part in text):
            text = "\n\n".join(text)
        if is_blank(text):
            num_blank += 1
            continue
        if isinstance(text, dict | list | bytes) or _UNDECODED.search(str(text)):
            raise ValueError(f"{row.place} has {text!r:.40} in {column!r}, expected Unicode text.")
        has_text = True
        title = cells.find([name for name in TITLES if name not in (column, *source.ignore)])
        yield Document(
            name=row.name if is_blank(cells.peek("id")) else str(cells.peek("id")),
            text=str(text),
            title=str(cells.peek(title)).replace("_", " ").strip() if title else "",
        )
    if row is not None and not has_text:
        raise ValueError(
            f"{row.source}: no row has a document in {column!r}; the last row's fields are "
            f"{sorted(map(str, row.values))}. Add {key}column=FIELD to the command."
        )
    if row is not None and num_blank:
        warn_once(f"{row.source}: {num_blank} row(s) have no text in {column!r} and are skipped.")
