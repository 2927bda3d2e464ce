"""Converts HTML to Markdown with markdownify, and spells out the merged cells of tables."""

import os
import re
import warnings
from dataclasses import dataclass
from itertools import takewhile
from pathlib import Path
from urllib.parse import unquote

from bs4 import BeautifulSoup, Tag, UnusualUsageWarning
from bs4.element import PreformattedString
from markdownify import MarkdownConverter

from megadistill.prepare.documents.html_display import LABEL, remove_hidden, spell_out

MAX_COLUMN_SPAN = 100
_INVISIBLE = (
    "head, script, style, template, noscript, svg, img, video, iframe, select, del, s, strike, "
    "rt, rp, .katex-html, audio, canvas, datalist, dialog:not([open]), noembed, noframes, title"
)
_RAISED_SUFFIX = re.compile(r"\d(?:st|nd|rd|th|[eè]me|er?|re|[oa]s?)|.?(?:TM|SM)")
"""An ordinal's ending or a trademark sign, with the character before it. Neither is an exponent."""
_NAVIGATION = (
    "nav, [role=navigation], [role=search], [role=contentinfo], a.headerlink, .mw-editsection, "
    "footer:not(main footer, article footer, section footer, blockquote footer)"
)
_BLOCKS = ("address", "aside", "center", "dd", "details", "figure", "footer", "header", "summary")
"""Elements that markdownify does not turn into paragraphs."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Page:
    """A web page without the site's navigation."""

    title: str
    text: str
    """Its content as Markdown."""
    hidden: list[str]
    """The sentences that are left out because it does not show them."""


def read_page(html: str, folder: Path | None = None) -> Page:
    """Convert a whole page, with the style sheets that it links to in `folder`."""
    soup = parse_html(html)
    for link in soup.select("link[rel=stylesheet i][href]") if folder else ():
        sheet = Path(folder or "", unquote(str(link["href"]).partition("?")[0]))
        if sheet.suffix == ".css" and os.path.isfile(sheet):  # noqa: PTH113 - it never raises
            link.name = "style"
            link.string = sheet.read_text(encoding="utf-8-sig", errors="replace")
    title = soup.select_one("head > title")
    for element in soup.select(_NAVIGATION):
        element.extract()
    mains = soup.select("main, [role=main]")
    content = mains[0] if len(mains) == 1 else soup
    hidden = remove_hidden(soup, content)
    for text in content.find_all(string=True):
        if not isinstance(text, PreformattedString) and not text.find_parent(["pre", "code"]):
            # Unlike the HTML inside a Markdown file, a page has no Markdown between its tags.
            text.replace_with(re.sub(r"\A( ?)([#>])", r"\1\\\2", re.sub(r"\s+", " ", text)))
    name = " ".join(title.get_text().split()) if title else ""
    return Page(title=name, text=_convert(content), hidden=hidden)


def script_sign(tag: str, before: str, text: str) -> str:
    """Return the sign that keeps a `sup` or `sub` element's text apart from the text before it."""
    if tag == "sub":
        return "_" if before[-1:].isdigit() and text[:1].isdigit() else ""
    is_suffix = _RAISED_SUFFIX.fullmatch(before[-1:] + text.strip())
    return "^" if re.match(r"[-+\u2212(]?\w", text) and not is_suffix else ""


def to_markdown(html: str) -> str:
    """Convert the HTML that is embedded in a Markdown file."""
    return _convert(parse_html(html))


class _Converter(MarkdownConverter):
    def escape(self, text: str, parent_tags: set[str]) -> str:
        return text.replace("<", r"\<").replace("~~", r"\~\~")

    def convert_sup(self, el: Tag, text: str, parent_tags: set[str]) -> str:
        before = el.find_previous(string=True) or ""
        after = el.next_sibling.get_text() if el.next_sibling else ""
        gap = " " if text[-1:].isdigit() and after[:1].isdigit() else ""
        return script_sign(el.name, str(before), text) + text + gap

    convert_sub = convert_sup

    def convert_li(self, el: Tag, text: str, parent_tags: set[str]) -> str:
        if not text.strip():
            return "\n"
        text = f"{el.get(LABEL, '')} {text.strip()}".lstrip()
        if not re.match(r"\d{1,9}[.)] ", text):
            text = f"- {text}"
        indent = " " * (text.index(" ") + 1)
        return re.sub(r"\n(?=.)", f"\n{indent}", text) + "\n"

    def convert_dt(self, el: Tag, text: str, parent_tags: set[str]) -> str:
        return f"\n\n{_as_lead_in(text)}\n\n"

    def convert_table(self, el: Tag, text: str, parent_tags: set[str]) -> str:
        rows = _grid(el)
        captions = [self._cell(el.caption)] if el.caption else []
        while len(rows) > 1 and _is_banner(rows[0]):
            captions.append(self._cell(rows.pop(0)[0]))
        count = _header_rows(rows)
        names = [
            " ".join(dict.fromkeys(map(self._cell, column[:count])))
            for column in zip(*rows, strict=True)
        ]
        groups: list[tuple[str, list[list[str]]]] = [("", [])]
        for row in rows[count:]:
            if _is_banner(row):
                groups.append((self._cell(row[0]), []))
            else:
                groups[-1][1].append(list(map(self._cell, row)))
        parts = []
        for label, body in groups:
            lines = (f"| {' | '.join(row)} |" for row in [names, ["-"] * len(names), *body])
            lead_in = _as_lead_in(", ".join(filter(None, [*captions, label])))
            parts += [lead_in, "\n".join(lines)] if body or len(groups) == 1 else [label]
        return "\n\n".join(["", *parts, ""])

    def _cell(self, cell: Tag | None) -> str:
        if cell is None:
            return ""
        text = self.process_tag(cell, parent_tags=set())  # type: ignore[attr-defined]
        return " ".join(text.split()).replace("|", r"\|")


def parse_html(html: str) -> BeautifulSoup:
    """Parse a page or a fragment, and close the tags that it leaves open."""
    with warnings.catch_warnings(action="ignore", category=UnusualUsageWarning):
        return BeautifulSoup(html, "lxml")


def _convert(root: Tag) -> str:
    spell_out(root)
    declarations = [node for node in root.descendants if isinstance(node, PreformattedString)]
    for node in [*root.select(_INVISIBLE), *declarations]:
        node.extract()
    for table in filter(_is_layout, root.select("table")):
        parts = [part for part in table.select("tr, td, th") if part.find_parent("table") is table]
        for part in [table, *parts]:
            part.name = "div"
    for element in root.find_all(_BLOCKS):
        element.name = "div"
    converter = _Converter(heading_style="atx", strip=["a", "tr", "td", "th"])
    return converter.convert_soup(root).strip()


def _is_layout(table: Tag) -> bool:
    """Return whether a table only positions its content on the page."""
    return len(table.select("tr:has(td, th)")) < 2 or bool(table.select_one("table, td h1, td h2"))


def _grid(table: Tag) -> list[list[Tag | None]]:
    """Return rows of equal length, with a merged cell in every position that it covers."""
    elements = table.select("tr")
    rows: list[dict[int, Tag]] = [{} for _ in elements]
    for index, element in enumerate(elements):
        column = 0
        for cell in element.find_all(["td", "th"]):
            while column in rows[index]:
                column += 1
            columns = range(column, column + min(_span(cell, "colspan"), MAX_COLUMN_SPAN))
            for row in rows[index : index + _span(cell, "rowspan")]:
                row.update(dict.fromkeys(columns, cell))
    width = 1 + max(column for row in rows for column in row)
    return [[row.get(column) for column in range(width)] for row in rows if row]


def _span(cell: Tag, attribute: str) -> int:
    number = re.search(r"[1-9]\d{0,5}", str(cell.get(attribute)))
    return int(number[0]) if number else 1


def _is_banner(row: list[Tag | None]) -> bool:
    return len(row) > 1 and all(cell is row[0] for cell in row)


def _header_rows(rows: list[list[Tag | None]]) -> int:
    """Count the rows that name the columns. Converters and Word often do not mark them."""
    if marked := len(list(takewhile(_is_header, rows[:-1]))):
        return marked
    cells = [cell for cell in rows[0] if cell]
    if [cell.name for cell in cells] == ["th", "td"]:  # Each row is a name and its value.
        return 0
    if len(rows) > 2 and len(set(map(id, rows[1]))) > len(set(map(id, rows[0]))):
        return min(len(rows) - 1, max(2, *(_span(cell, "rowspan") for cell in cells)))
    return 1


def _is_header(row: list[Tag | None]) -> bool:
    cells = (cell for cell in row if cell and cell.get_text().strip())
    return not _is_banner(row) and all(c.name == "th" or c.find_parent("thead") for c in cells)


def _as_lead_in(text: str) -> str:
    text = " ".join(text.split())
    return f"{text}:" if text and text.rstrip("*")[-1:] not in ":?\uff1a\uff1f" else text
