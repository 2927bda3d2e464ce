"""Converts PDF and Word files to Markdown, with the libraries of the `documents` extra."""

from pathlib import Path

from megadistill.data.readers.notices import warn_once
from megadistill.data.readers.paths import suffix_of
from megadistill.prepare.documents.html_pages import read_page
from megadistill.support.model_files import check_content

_WORD_STYLES = "\n".join(
    [
        "p[style-name='Title'] => h1:fresh",
        *(f"p[style-name='Heading {level}'] => h{level + 1}:fresh" for level in range(1, 6)),
        "p[style-name^='toc '] => !",
    ]
)
"""Puts the title above the headings, and leaves out the table of contents."""
_OCR_ADVICE = "Convert it to Markdown with a tool that has OCR, such as Docling."


def convert(file: Path) -> str:
    """Return a PDF or Word file as Markdown. Raises `ValueError` if it has no readable text."""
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

    result = pdf_inspector.process_pdf_bytes(file.read_bytes())
    if result.markdown and (pages := result.pages_needing_ocr):
        warn_once(
            f"{file}: the text of {len(pages)} of {result.page_count} pages, such as page "
            f"{pages[0]}, may be missing or garbled. {_OCR_ADVICE}"
        )
    return result.markdown or ""


def _read_word(file: Path) -> str:
    import mammoth  # noqa: PLC0415 - optional

    with file.open("rb") as stream:
        result = mammoth.convert_to_html(stream, style_map=_WORD_STYLES, convert_image=lambda _: [])
    if any("oMath" in message.message for message in result.messages):
        warn_once(f"{file}: its equations are left out. To keep them, convert it with Pandoc.")
    return read_page(result.value)[1]
