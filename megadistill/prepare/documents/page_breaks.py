"""Repairs text from printed pages: running headers, and the words and sentences that are broken."""

import re
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import replace

from megadistill.evaluate.answers.text import UNSPACED
from megadistill.prepare.documents.blocks import Block
from megadistill.prepare.documents.sentences import is_finished
from megadistill.prepare.documents.tables import VALUE

MARGIN_LINES = 2
"""The lines at each end of a page that may be its header or footer."""
MIN_REPEATS = 3
"""The pages that must share such a line, unless there are only two."""
MAX_LABEL_CHARACTERS = 60
MIN_PROSE_BYTES = 25
"""A shorter line without a stop is a label instead of an unfinished sentence."""

PAGE_WORD = r"page|seite|p[aá]gina|strona|стр\.|страница"
PAGE_LABEL = (
    rf"[-=\[ ]{{0,9}}(?:{PAGE_WORD}) \d+"
    r"(?: ?(?:/|of|von|sur|de|di|из) ?\d+)?[-=\] ]{0,9}"
    r"|\w.{0,60} [-|·•\u2013 ] +page \d+ of \d+"
    r"|[-\u2013\u2014] ?\d+ ?[-\u2013\u2014]|第 ?\d+ ?[页頁](?:\W*共 ?\d+ ?[页頁])?"
)
_FENCED = re.compile(r"^ *(?P<fence>```)(?s:.*?)^ *```", re.MULTILINE)
_LABELED_BREAK = re.compile(
    rf"{_FENCED.pattern}|^[ \t]*(?:{PAGE_LABEL})[ \t]*$", re.IGNORECASE | re.MULTILINE
)
_PAGE_NUMBER = re.compile(r"\d{1,3}(?: ?(?:/|of) ?\d+)?")
_WORD = r"[^\W\d_]+"
_PREFIXES = ("self", "well", "half")
_CONJUNCTIONS = ("and", "or", "to", "und", "oder", "bzw", "och", "og")
"""The words before which a hyphen stands for the end of a compound, as in "pre- and postwar"."""


def without_margins(text: str) -> str:
    """Remove page numbers and running lines, and mark each page break with a rule."""
    text = _FENCED.sub(lambda code: code[0].replace("\f", "\n"), text).replace("\f", "\n\f\n")
    marked = _LABELED_BREAK.sub(lambda match: match[0] if match["fence"] else "\f", text)
    pages = [page.strip("\n").split("\n") for page in marked.split("\f") if page.strip()]
    if len(pages) < 2:
        return marked.replace("\f", "")
    margins = [_margin(lines, number) for number, lines in enumerate(pages)]
    counts = Counter(form for margin in margins for form in set().union(*margin.values()))
    running = {form for form, count in counts.items() if count >= min(MIN_REPEATS, len(pages))}
    # A line that only some pages share is a value if other pages have another one in its place.
    varying = {
        family_of(lines[index])
        for lines, margin in zip(pages, margins, strict=True)
        for index, forms in margin.items()
        if not forms & running and not _PAGE_NUMBER.fullmatch(lines[index].strip())
    }
    width = max(len(line.strip()) for lines in pages for line in lines)
    seen: set[str] = set()
    for lines, margin in zip(pages, margins, strict=True):
        for index, forms in margin.items():
            line = lines[index].strip()
            if forms & running and family_of(line) in varying:
                continue
            is_header = not index and _is_label(line) and 2 * len(line) < width
            is_last = index == len(lines) - 1
            if forms & seen or (forms & running and _PAGE_NUMBER.fullmatch(line)):
                lines[index] = ""
            elif forms & running or is_header or (is_last and _PAGE_NUMBER.fullmatch(line)):
                lines[index] = f"\n{line}\n"  # The first one is kept, as it may name the subject.
            seen |= forms & running
    return "\n\n***\n\n".join("\n".join(lines) for lines in pages)


def family_of(line: str) -> str:
    """Return a line without its value: what follows a colon, or else its numbers."""
    name, colon, _ = " ".join(line.replace("\uff1a", ": ").split()).partition(": ")
    return name if colon else re.sub(r"\d+", "0", name)


def rejoined(blocks: Sequence[Block], *, is_pdf: bool) -> list[Block]:
    """Join interrupted sentences, tables and words, and drop the breaks.

    The PDF converter marks neither page breaks nor the ends of lines.
    """
    text = " ".join(block.text for block in blocks).lower()
    space = r"[ \n]" if is_pdf else r"\n"
    broken = re.compile(rf"\b({_WORD})[-\u2010¬]{space}(?=({_WORD}))")
    whole = re.sub(broken.pattern + _WORD, " ", text)
    words = {*re.findall(_WORD, whole), *re.findall(rf"\b(?=({_WORD}-{_WORD}))", whole)}
    repaired: list[Block] = []
    for block in _joined_paragraphs(blocks, is_pdf):
        if block.kind == "prose":
            text = broken.sub(
                lambda match: match[1] + _joint(match[1], match[2], words), block.text
            )
            text = re.sub(rf"(?<=[{UNSPACED}])\n(?=[{UNSPACED}])(?!\w{{1,8}}\uff1a)", "", text)
            text = re.sub(r"(?<=\w-)\n(?=\w)", "", text)  # A number's hyphen stays.
            repaired.append(replace(block, text=text))
        elif repaired and _continues_table(repaired[-1], block):
            repaired[-1] = replace(repaired[-1], rows=[*repaired[-1].rows, *block.rows])
        elif block.kind != "break":
            repaired.append(block)
    return repaired


def _margin(lines: Sequence[str], page: int) -> dict[int, set[str]]:
    """Map the outermost lines of a page to the forms in which other pages would repeat them."""
    filled = [index for index, line in enumerate(lines) if line.strip()]
    margin = {}
    for index in filled[:MARGIN_LINES] + filled[-MARGIN_LINES:]:
        line = " ".join(lines[index].split())
        is_underlined = re.match(r"---|===", "".join(lines[index + 1 : index + 2]))
        if is_underlined or re.match(r"[-=*+•|#`~<]", line) or line.endswith(":"):
            continue
        is_outermost = index in (filled[0], filled[-1])
        if is_finished(line) and not (is_outermost and "©" in line):
            continue
        numbers = re.finditer(r"(?i)(?:\A|(?<=page )|(?<=[-|·] ))\d{1,4}\b|\b\d{1,4}\Z", line)
        margin[index] = {line} | {
            f"{line[: number.start()]}\f{int(number[0]) - page}{line[number.end() :]}"
            for number in numbers
            # "Model 2" on the second page is a heading, but a number that is set apart is not.
            if re.search(r"(?i)\A[\d /of]+\Z|page \d|\S {3,}\S| [-|·] ", lines[index])
        }
    return margin


def _joined_paragraphs(blocks: Sequence[Block], is_pdf: bool) -> Iterator[Block]:
    """Join the parts of each sentence. Of the lines between them, drop only headers and footers."""
    counts = Counter(block.text for block in blocks)
    index = 0
    while index < len(blocks):
        block = blocks[index]
        index += 1
        labels = []
        while count := _continuation(block, blocks[index : index + 2 * MARGIN_LINES + 3], is_pdf):
            *between, rest = blocks[index : index + count]
            index += count
            has_break = any(other.kind == "break" for other in between)
            lines = [block.text]
            for other in between:
                if _PAGE_NUMBER.fullmatch(other.text):
                    lines += [] if has_break or _is_counted(other.text, counts) else [other.text]
                elif counts[other.text] == 1 and (not has_break or re.search(r"\d", other.text)):
                    labels.append(replace(other, kind="prose", level=0))
            block = replace(block, text="\n".join([*lines, rest.text]))
        yield block
        yield from labels


def _is_counted(number: str, texts: Counter[str]) -> bool:
    """Return whether a number on its own line is one of a series, as a page number is."""
    return not number.isdigit() or any(str(int(number) + step) in texts for step in (-1, 1))


def _continuation(block: Block, following: Sequence[Block], is_pdf: bool) -> int:
    """Count the blocks up to and including the rest of an unfinished sentence, or return 0."""
    is_open = block.kind == "prose" and re.search(r"[\w,\uff0c-]\Z", block.text[-1:])
    if not is_open or len(block.text.encode()) < MIN_PROSE_BYTES:
        return 0
    has_break = is_pdf
    for count, other in enumerate(following, start=1):
        is_text = other.kind == "prose" or (other.kind == "heading" and is_pdf)
        if other.kind == "break" or (is_text and _PAGE_NUMBER.fullmatch(other.text)):
            has_break = True
        elif not is_text or other.marker:
            break
        elif not _is_label(other.text):
            is_adjacent = count == 1 and other.text[0].islower() and is_finished(other.text)
            may_join = other.kind == "prose" and (has_break or is_adjacent)
            return count if may_join and _goes_on(block, other.text, is_pdf) else 0
    return 0


def _goes_on(block: Block, text: str, is_pdf: bool) -> bool:
    if text[0].islower():
        return True
    if block.depth or not re.match(r"[\w($€£]", text):
        return False
    # A capital may open a name or a new sentence, so the text before it must clearly be cut off.
    is_cut = re.search(r"(?:[,-]| [a-z]{1,3}| from| with)\Z", block.text[-9:])
    is_prose = len(block.text) > MAX_LABEL_CHARACTERS and not is_pdf
    return not text[0].isupper() or bool(is_cut) or is_prose


def _continues_table(table: Block, block: Block) -> bool:
    """Return whether a block's header has its numbers where a table's last row has them."""
    if not (table.rows and block.rows):
        return False
    header, last, first = (
        [bool(VALUE.match(cell)) for cell in row]
        for row in (table.rows[0], table.rows[-1], block.rows[0])
    )
    return any(first) and first == last and first != header


def _is_label(text: str) -> bool:
    """Return whether a text may be the header or footer of a page."""
    lines = text.split("\n")
    return len(lines) <= MARGIN_LINES and all(
        len(line) <= MAX_LABEL_CHARACTERS
        and not line[:1].islower()
        and ("©" in line or not (is_finished(line) or line.endswith((":", "\uff1a"))))
        for line in lines
    )


def _joint(start: str, end: str, words: set[str]) -> str:
    """Return what joins the halves of a hyphenated word, going by the document's other words."""
    if (start + end).lower() in words:
        return ""
    if end in _CONJUNCTIONS:
        return "- "
    are_words = min(len(start), len(end)) > 3 and {start.lower(), end.lower()} <= words
    is_compound = are_words or f"{start}-{end}".lower() in words or len(start) == 1
    is_compound = is_compound or (start.lower() in _PREFIXES and len(end) > 4)
    return "-" if is_compound or start[-1].isupper() != end[0].isupper() else ""
