"""Converts PDF and Word files to Markdown, with the libraries of the `documents` extra."""

from pathlib import Path

from megadistill.common.utils.model_files import check_content
from megadistill.config.notices import warn_once
from megadistill.data.readers.paths import suffix_of
from megadistill.prepare.documents.html_pages import read_page
from megadistill.prepare.documents.pdf_lines import restore_lines
from megadistill.prepare.documents.word_files import word_html

_OCR_ADVICE = "Convert it to Markdown with a tool that has OCR, such as Docling."


def convert(file: Path) -> str:
    """Return a PDF or Word file as Markdown, and warn of any content that is left out.

    Raises `ValueError` if it has no readable text.
    """
    try:
        check_content(file, "a document")
        text = _read_pdf(file) if suffix_of(file) == ".pdf" else _read_word(file)
    except ImportError as error:
        raise ValueError(
            f"{file}: needs megadistill's `documents` extra ({error}). Install it, or convert the "
            "file to Markdown."
        ) from error
    except Exception as error:  # The libraries pass on the errors of their ZIP and XML parsers.
        reason = str(error).removeprefix(f"{file}: ")
        raise ValueError(
            f"{file}: cannot be read: {reason}. Save it again, or convert it to Markdown."
        ) from error
    if not text.strip():
        raise ValueError(f"{file}: has no text, and may be a scan. {_OCR_ADVICE}")
    return text


def _read_pdf(file: Path) -> str:
    import pdf_inspector  # noqa: PLC0415 - optional

    from megadistill.prepare.documents.pdf_display import (  # noqa: PLC0415 - optional
        without_hidden_text,
    )

    content, hidden = without_hidden_text(file.read_bytes())
    if hidden:
        warn_once(f"{file}: text that cannot be seen is left out, such as {hidden[0][:80]!r}.")
    result = pdf_inspector.process_pdf_bytes(content)
    if not result.markdown:
        return ""
    if pages := result.pages_needing_ocr:
        warn_once(
            f"{file}: the text of {len(pages)} of {result.page_count} pages, such as page "
            f"{pages[0]}, may be missing or garbled. {_OCR_ADVICE}"
        )
    elif result.has_encoding_issues or "\ufffd" in result.markdown:
        warn_once(f"{file}: some of its characters cannot be decoded. {_OCR_ADVICE}")
    items = [
        item
        for item in pdf_inspector.extract_text_with_positions_bytes(content)
        if item.item_type in ("text", "form_field") and item.page not in pages
    ]
    restored = restore_lines(result.markdown, items)
    if lost := restored.unplaced:
        warn_once(
            f"{file}: {len(lost)} piece(s) of text are missing from its tables, such as "
            f"{lost[0].text.strip()!r:.60} on page {lost[0].page}. To keep them, convert it to "
            "Markdown with a tool such as Docling."
        )
    return restored.markdown


def _read_word(file: Path) -> str:
    html, omitted = word_html(file)
    if omitted:
        warn_once(
            f"{file}: some content is left out: {'; '.join(omitted)}. If it has facts, write them "
            "as text, or convert the file to Markdown with a tool such as Pandoc."
        )
    return read_page(html).text
