"""Converts a Word file to HTML with Mammoth, after rewriting what Mammoth would skip or misread."""

import io
import re
from collections.abc import Iterator
from pathlib import Path
from zipfile import ZipFile

from lxml import etree

from megadistill.prepare.documents.page_breaks import PAGE_WORD
from megadistill.prepare.documents.word_colors import remove_illegible
from megadistill.prepare.documents.word_numbering import NUM_LEVELS, Numbering
from megadistill.prepare.documents.word_parts import (
    Element,
    Styles,
    W,
    WordParts,
    find,
    is_on,
    value_of,
)
from megadistill.prepare.documents.word_runs import (
    PAGE,
    new_run,
    remove_unshown,
    simplify_runs,
)

_STYLE_MAP = "\n".join(
    [
        "p[style-name='Title'] => h1:fresh",
        *(f"p[style-name='Heading {level}'] => h{level + 1}:fresh" for level in range(1, 6)),
        "p[style-name^='toc '] => !",
        *(f"p.Item{level} => {'ul > li > ' * level}ul > li:fresh" for level in range(NUM_LEVELS)),
    ]
)
"""Puts the title above the headings, leaves out the table of contents, and nests list items."""
_HEADING = re.compile(r"title|heading ?[1-6]?|toc \d")
_OBJECTS = {
    "oMath": "equations",
    "chart": "charts",
    "relIds": "SmartArt diagrams",
    "OLEObject": "embedded objects",
    "altChunk": "embedded documents",
}
"""The elements whose content is not read, by their local names."""
_HARMLESS = re.compile(
    r"Unrecognised \w+ style|\w+ style with ID|Ignoring complex field"
    r"|An unrecognised element.*(?:Pr|PrEx|Start|End|Change|oMathPara|:pgNum)\Z"
)
"""Mammoth's messages about formatting and about markers without content."""
_PAGE_LABEL = re.compile(
    rf"(?:\b(?:{PAGE_WORD})|第)?[-\u2013 ]*{PAGE}(?:\W*\w{{0,3}}\W*{PAGE})?[ 页頁]*", re.IGNORECASE
)


def word_html(file: Path) -> tuple[str, list[str]]:
    """Return what a Word file shows as HTML, and descriptions of the content that is left out."""
    import mammoth  # noqa: PLC0415 - optional

    with ZipFile(file) as archive:
        document = _Document(WordParts(archive))
        simplified = document.simplified()
    result = mammoth.convert_to_html(simplified, style_map=_STYLE_MAP)
    messages = (one.message for one in result.messages if not _HARMLESS.match(one.message))
    reported = (f'what Mammoth reports as "{message}"' for message in messages)
    return result.value, [*sorted(document.omitted), *reported]


class _Document:
    """A Word file whose text is being moved into the paragraphs and tables of its body."""

    def __init__(self, parts: WordParts) -> None:
        self._parts = parts
        self._styles = Styles(parts.of_kind("styles"))
        self.omitted: set[str] = set()

    def simplified(self) -> io.BytesIO:
        """Return a Word file that has only a body and styles."""
        root = self._parts.document
        self._flatten(root)
        self._add_notes(root)
        self._label_items(root)
        if _text_of(root):  # A header must not make a scan look readable.
            self._add_margins(self._parts.body)
        stream = io.BytesIO()
        with ZipFile(stream, "w") as archive:
            archive.writestr("word/document.xml", etree.tostring(root))
            archive.writestr("word/styles.xml", etree.tostring(self._styles.root))
        return stream

    def _flatten(self, root: Element, *, is_margin: bool = False) -> None:
        """Leave only shown text, and move that of text boxes after their paragraphs."""
        remove_unshown(root, self._styles)
        if illegible := remove_illegible(root, self._styles):
            self.omitted.add(f"text that cannot be seen, such as {illegible[:80]!r}")
        for tag, name in _OBJECTS.items():
            if not is_margin and root.find(f".//{{*}}{tag}") is not None:
                self.omitted.add(name)
        for box in list(root.iter(f"{W}txbxContent", "{*}textpath"))[::-1]:
            is_word_art = box.get("string") and not is_margin  # Otherwise, it is a watermark.
            _add_after(box, [_new_paragraph(box.get("string"))] if is_word_art else list(box))
        unread = ("drawing", "pict", "object", "commentReference", *_OBJECTS)
        etree.strip_elements(root, *(f"{{*}}{name}" for name in unread))
        self.omitted.update(simplify_runs(root, self._styles, masks_pages=is_margin))
        for row in root.iter(f"{W}tr"):
            if skipped := int(value_of(row, "trPr/gridBefore") or 0):
                row[:0] = [etree.Element(f"{W}tc") for _ in range(min(skipped, 63))]

    def _add_notes(self, root: Element) -> None:
        """Put each note after its paragraph. At the end, it would fall under the last heading."""
        notes: dict[tuple[str, str], Element] = {}
        for kind in ("footnote", "endnote"):
            part = self._parts.of_kind(f"{kind}s")
            if root.find(f".//{W}{kind}Reference") is not None:
                self._flatten(part)
                notes |= {(f"{W}{kind}Reference", one.get(f"{W}id")): one for one in part}
        references = list(root.iter(f"{W}footnoteReference", f"{W}endnoteReference"))
        for number, reference in reversed(list(enumerate(references, start=1))):
            note = notes.get((reference.tag, reference.get(f"{W}id")))
            if note is not None and (first := note.find(f".//{W}p")) is not None:
                first.insert(0, new_run(f"[{number}] "))
                tables = list(reference.iterancestors(f"{W}tbl"))
                _add_after(tables[-1] if tables else reference, list(note))
            reference.tag = f"{W}t"
            reference.text = f"[{number}]"

    def _label_items(self, root: Element) -> None:
        """Write out the numbers of items and headings. Mammoth would count each list from 1."""
        numbering = Numbering(self._parts.of_kind("numbering"), self._styles)
        for paragraph in list(root.iter(f"{W}p")):
            has_text = bool(_text_of(paragraph)) or paragraph.find(f".//{W}sym") is not None
            mark = find(paragraph, "pPr")
            is_deleted = any(find(mark, f"rPr/{name}") is not None for name in ("del", "moveFrom"))
            following = paragraph.getnext()
            if is_deleted and following is not None and following.tag == f"{W}p":
                following[:0] = [child for child in paragraph if child is not mark]
                has_text = False
            is_hidden = mark is not None and is_on(self._styles.run_property(mark, "vanish"))
            if (is_deleted or is_hidden) and not has_text:
                paragraph[:] = [] if mark is None else [mark]
                item = None
            else:
                item = numbering.count(paragraph)
            if mark is not None:
                etree.strip_elements(mark, f"{W}rPr")
            if item and item.label and has_text:
                paragraph.insert(0, new_run(f"{item.label} "))
            if item and not _HEADING.fullmatch(self._styles.name_of(paragraph)):
                mark = etree.SubElement(paragraph, f"{W}pPr") if mark is None else mark
                mark.insert(0, etree.Element(f"{W}pStyle", {f"{W}val": f"Item{item.level}"}))

    def _add_margins(self, body: Element) -> None:
        """Put new headers and footers at the start of their section, below its first heading."""
        has_even = is_on(find(self._parts.of_kind("settings"), "evenAndOddHeaders"))
        previous: set[str] = set()
        blocks: list[Element] = []
        for block in list(body):
            blocks.append(block)
            section = block if block.tag == f"{W}sectPr" else block.find(f".//{W}pPr/{W}sectPr")
            if section is None:
                continue
            lines = dict.fromkeys(self._margin_lines(section, has_even))
            start = next(filter(_text_of, blocks), blocks[0])
            added = [_new_paragraph(line) for line in lines if line not in previous]
            if _HEADING.fullmatch(self._styles.name_of(start)):
                _add_after(start, added)
            else:
                for paragraph in added:
                    start.addprevious(paragraph)
            previous = set(lines) or previous
            blocks = []

    def _margin_lines(self, section: Element, has_even: bool) -> Iterator[str]:
        is_shown = {"first": is_on(find(section, "titlePg")), "even": has_even}
        for reference in section.iterchildren(f"{W}headerReference", f"{W}footerReference"):
            if is_shown.get(reference.get(f"{W}type"), True):
                part = self._parts.referred_to(reference)
                self._flatten(part, is_margin=True)
                for paragraph in part.iter(f"{W}p"):
                    line = _PAGE_LABEL.sub(" ", _text_of(paragraph)).strip(" |/-·•\u2013")
                    if any(map(str.isalnum, line)):
                        yield " ".join(line.split())


def _add_after(element: Element, blocks: list[Element]) -> None:
    """Insert blocks after a table or paragraph, or after the paragraph that holds an element."""
    is_block = element.tag in (f"{W}p", f"{W}tbl")
    anchor = element if is_block else next(element.iterancestors(f"{W}p"), element)
    for block in reversed(blocks):
        anchor.addnext(block)


def _new_paragraph(text: str) -> Element:
    paragraph = etree.Element(f"{W}p")
    paragraph.append(new_run(text))
    return paragraph


def _text_of(block: Element) -> str:
    parts = block.iter(f"{W}t", f"{W}tab", f"{W}br", f"{W}noBreakHyphen")
    spaces = {f"{W}t": "", f"{W}noBreakHyphen": "-"}
    return "".join(part.text or spaces.get(part.tag, " ") for part in parts).strip()
