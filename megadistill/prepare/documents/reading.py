"""Reads documents from their own files, or from a column of any data file."""

import os
import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import islice
from pathlib import Path

from bs4.dammit import EncodingDetector

from megadistill.common.utils.model_files import check_content
from megadistill.config import resolve_path
from megadistill.config.data import FileSource, RowsSource, Source
from megadistill.config.documents import DocumentSettings
from megadistill.config.notices import warn_once
from megadistill.data.readers.files import DEFAULT
from megadistill.data.readers.paths import HTML, MARKDOWN, TEXTS, count_types, stem_of, suffix_of
from megadistill.data.readers.raw_rows import match_fields
from megadistill.data.readers.text import open_text
from megadistill.data.rows.cells import Cells, is_blank
from megadistill.data.rows.document_rows import SAMPLE_ROWS, text_column
from megadistill.data.sources import source_rows
from megadistill.prepare.documents.conversion import convert
from megadistill.prepare.documents.folders import list_files, training_documents
from megadistill.prepare.documents.html_pages import read_page

GENERIC_NAME = re.compile(
    r"[a-z]{0,2}|\d{1,3}|[\da-f]{16,}|the|and|for|(?:auto|content|converted|copy|docs?|document|export"
    r"|file|final|full|guide|handbook|index|main|manual|output|page|readme|result|scan|text"
    r"|untitled|user)\d*",
    re.IGNORECASE,
)
"""A name, or a word of one, that says nothing about a document's subject."""
TITLES = ("title", "metadata.title", "heading", "headline")
_UNDECODED = re.compile("[\ud800-\udfff]")


@dataclass(frozen=True, slots=True, kw_only=True)
class Document:
    """A file's or a row's text."""

    name: str
    """The file's path within its folder, or the row's ID."""
    text: str
    title: str = ""
    """The title of the row or web page, or else the name of the file."""
    path: tuple[str, ...] = ()
    """The names of its folders below the source, and of its file. Empty for a row."""
    hidden: tuple[str, ...] = ()
    """The sentences that a web page has but does not show."""
    is_markdown: bool = False
    is_converted: bool = False
    """Whether its Markdown comes from another format, and so has the numbers that were shown."""
    is_pdf: bool = False


def read_documents(
    source: Source, settings: DocumentSettings, key: str = "", *, may_skip: bool = False
) -> Iterator[Document]:
    """Yield a source's documents in a fixed order. Raises `ValueError` with the file or row.

    `key` is the prefix of the settings in messages, such as `domain.documents.`. With `may_skip`,
    an unreadable file only gives a warning.
    """
    assert isinstance(source, RowsSource)
    listing = None if settings.column else list_files(source)
    if listing is None or not (files := listing.documents):
        yield from _read_column(source, settings.column, key)
        return
    root = Path(os.path.commonpath([file.parent for file in files]))
    if source.where:
        raise ValueError(
            f"{root}: text files have no fields for `where`. Use a pattern as the path."
        )
    if listing.unread:
        warn_once(
            f"{root}: not reading {count_types(listing.unread)}. If they have text that the "
            "documents lack, convert them to Markdown."
        )
    files = (files if source.all_splits else training_documents(files))[: source.limit]
    # The name of a source's only subfolder is not part of the documents' names, but is a subject.
    top = Path(resolve_path(source.path)) if isinstance(source, FileSource) else root
    shared = root.relative_to(top).parts if root.is_relative_to(top) else ()
    failures = []
    hiding = []
    for file in files:
        try:
            document = _read_document(file, root, shared, settings.encoding, key)
        except ValueError as error:
            failures.append(str(error))
            continue
        hiding += [(file, document.hidden[0])] if document.hidden else []
        yield document
    if failures and may_skip and len(failures) < len(files):
        warn_once(f"Skipping {' '.join(failures)}")
    elif failures:
        advice = [f"To go on without them, move these files out of {root}."] * (len(files) > 1)
        raise ValueError("\n".join([*failures, *advice]))
    if hiding:
        file, text = hiding[0]
        warn_once(
            f"{root}: {len(hiding)} page(s) have hidden text, which is left out, such as "
            f"{text[:80]!r} in {file.name}. To keep it, make it visible in the HTML."
        )


def _spaced(name: str) -> str:
    """Return the name of a file or folder as words."""
    return re.sub(r"[_\s-]+", " ", _UNDECODED.sub("?", name))


def _read_document(
    file: Path, root: Path, shared: Sequence[str], encoding: str | None, key: str
) -> Document:
    path = Path(_UNDECODED.sub("?", str(file.relative_to(root))))
    suffix = suffix_of(file)
    title = ""
    hidden: list[str] = []
    if suffix in TEXTS:
        text = _read_file(file, encoding, key)
    elif suffix in HTML:
        try:
            page = read_page(_read_file(file, encoding, key), file.parent)
        except RecursionError:
            raise ValueError(f"{file}: is nested too deeply. Convert it to Markdown.") from None
        title = page.title
        text = page.text
        hidden = page.hidden
    else:
        text = convert(file)
    parts = tuple(map(_spaced, [*shared, *path.parts[:-1], stem_of(path)]))
    names = [title, *parts[::-1]]
    return Document(
        name=str(path),
        text=text,
        title=next((name for name in names if not GENERIC_NAME.fullmatch(name)), names[1]),
        path=parts,
        hidden=tuple(hidden),
        is_markdown=suffix in MARKDOWN or suffix not in TEXTS,
        is_converted=suffix not in TEXTS,
        is_pdf=suffix == ".pdf",
    )


def _read_file(file: Path, encoding: str | None, key: str) -> str:
    try:
        if file.stat().st_size:
            check_content(file, "data")
        with open_text(file, DEFAULT) as stream:
            text = stream.read(DEFAULT.size + 1)
        if len(text) > DEFAULT.size:
            raise ValueError(f"{file}: is larger than {DEFAULT.size >> 20} MiB. Split it.")
        if suffix_of(file) in HTML:
            encoding = _declared_encoding(text) or encoding
        if encoding and _UNDECODED.search(text):
            text = text.encode(errors="surrogateescape").decode(encoding)
    except (OSError, UnicodeError, LookupError) as error:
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


def _declared_encoding(html: str) -> str | None:
    """Return the legacy encoding that a page names, extended as browsers extend it."""
    name = EncodingDetector.find_declared_encoding(html, is_html=True) or ""
    supersets = {"iso-8859-1": "cp1252", "gb2312": "gb18030", "shift_jis": "cp932"}
    return None if name.startswith("utf") else supersets.get(name, name)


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
