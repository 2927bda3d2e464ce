"""Divides a document at its headings, and gives each section a title that names the document."""

import re
import unicodedata
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace

from megadistill.prepare.documents.blocks import Block, parse_blocks
from megadistill.prepare.documents.page_breaks import rejoined, without_margins
from megadistill.prepare.documents.reading import GENERIC_NAME, Document
from megadistill.prepare.documents.sentences import is_question
from megadistill.prepare.documents.visibility import without_invisible

_FRONT_MATTER = re.compile(
    r"(---|\+\+\+) *\n(?=\s*[\w-]+ *[:=]).*?\n(?:\1|\.\.\.) *(?:\n|\Z)", re.S
)
_TITLE = re.compile(r"""^title *[:=] *["']?([^|>\s].*?)["']? *$""", re.MULTILINE | re.IGNORECASE)
_BASE64 = re.compile(
    r"(?<=;base64,)\s?(?:[\w+/%]{40,}\n(?=[\w+/%=]+(?:[)\"'>]|$)))*[\w+/%=]*"
    r"|(?<![\w+/])(?=\S{0,99}[a-z])(?=\S{0,99}[A-Z])(?=\S{0,99}\d)[A-Za-z\d+/]{400,}=*",
    re.ASCII | re.MULTILINE,
)
_UNBREAKABLE_MARKER = re.compile(r"^( *(?:#{1,6}|[-*+]|\d{1,2}[.)]))\xa0", re.MULTILINE)
"""A heading or list marker with a no-break space, which Markdown would read as plain text."""
_NUMBERED = re.compile(
    r"(?i:chapter |section |part |第)?(\d{1,2}(?:\.\d+)*(?!\d)|[一二三四五六七八九十]+[、章])"
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Section:
    """The blocks between two headings."""

    title: str
    """The document's folders and name, and the headings above the blocks, from the outermost."""
    heading: str
    """Its own heading, unless that is the document's title."""
    blocks: Sequence[Block]
    """Empty if the heading has nothing below it, in which case `title` leaves it out."""


def sections_of(document: Document) -> Iterator[Section]:
    """Yield a document's sections in order."""
    text = _normalized(document.text)
    name = _normalized(document.title)
    if front := _FRONT_MATTER.match(text):
        text = text[front.end() :]
        name = title[1] if (title := _TITLE.search(front[0])) else name
    renumber = document.is_markdown and not document.is_converted
    blocks = parse_blocks(
        without_margins(text), is_markdown=document.is_markdown, renumber=renumber
    )
    blocks = rejoined(blocks, is_pdf=document.is_pdf)
    if _opens_with_title(blocks, name):
        blocks[0] = replace(blocks[0], level=0)
    headings: list[Block] = []
    body: list[Block] = []
    for block in [*blocks, Block(kind="heading")]:
        if block.kind != "heading":
            body.append(block)
            continue
        parents = [heading for heading in headings if _contains(heading, block)]
        if body or parents != headings:
            names = [heading.text for heading in (headings if body else headings[:-1])]
            if not names or _words(name) - _words(" ".join(names)):
                names.insert(0, name)
            for folder in map(_normalized, document.path[-2::-1]):
                if _words(folder) - _words(" ".join(names)):
                    names.insert(0, folder)
            yield Section(
                title=" > ".join(dict.fromkeys(filter(None, names))),
                heading=headings[-1].text if headings and (headings[-1].level or not body) else "",
                blocks=body,
            )
        headings = [*parents, block]
        body = []


def _normalized(text: str) -> str:
    """Unify line endings, accents and ligatures. Remove color codes, soft hyphens and base64."""
    text = re.sub(r"\r{1,2}\n|\r", "\n", unicodedata.normalize("NFC", without_invisible(text)))
    text = re.sub("[\ufb00-\ufb06]", lambda match: unicodedata.normalize("NFKC", match[0]), text)
    text = re.sub(r"\x1b\[[\d;]*m|\xad", "", re.sub(r"\xad *\n", "-\n", text))
    text = _UNBREAKABLE_MARKER.sub(r"\1 ", text)
    return _BASE64.sub("", text).lstrip("\n")


def _opens_with_title(blocks: Sequence[Block], name: str) -> bool:
    """Return whether the first block names the whole document, and not just its first section.

    Converters often give all headings one level, so the levels alone do not tell.
    """
    if not blocks or blocks[0].kind != "heading" or is_question(blocks[0].text):
        return False
    first, *rest = blocks
    peers = [block.text for block in rest if block.kind == "heading" and block.level <= first.level]
    if not peers:
        return first.level == 1
    words = _words(first.text)
    if _NUMBERED.match(first.text):
        return False
    if rest[0].text == peers[0] or any(map(_NUMBERED.match, peers[:3])):
        return True
    if 2 * sum(bool(words & _words(peer)) for peer in peers) > len(peers):
        return False  # They form a series, such as "Alba pump" and "Brio pump".
    return bool(words & _words(name)) or not any(
        len(word.encode()) > 2 and word.isalpha() for word in _words(name)
    )


def _contains(outer: Block, inner: Block) -> bool:
    """Return whether a heading is above another. At the same level, "2" is above "2.1"."""
    if outer.level != inner.level:
        return outer.level < inner.level
    parent, child = (_NUMBERED.match(heading.text) for heading in (outer, inner))
    return bool(parent and child and child[1].startswith(f"{parent[1]}."))


def _words(name: str) -> set[str]:
    """Return the words of a name that may tell what its document is about."""
    words = [] if GENERIC_NAME.fullmatch(name) else re.findall(r"\w+", name.lower())
    # Beside other words, a letter or a number may tell two products apart.
    return {w for w in words if len(w) < 3 or w.isdigit() or not GENERIC_NAME.fullmatch(w)}
