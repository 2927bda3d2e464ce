"""Restores the text that a PDF shows and its Markdown lacks.

pdf-inspector removes whatever looks like a page number or a running line, such as a value on its
own line, and does not report it. Its list of positioned text still has everything.
"""

import re
import unicodedata
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import groupby, pairwise
from typing import Protocol

from megadistill.prepare.documents.page_breaks import (
    MARGIN_LINES,
    MIN_REPEATS,
    PAGE_LABEL,
    family_of,
)
from megadistill.prepare.documents.sentences import is_finished

LONG_CHARACTERS = 12
"""A shorter text is looked for last, since it may also occur within others."""
REACH_CHARACTERS = 6000
"""How far from its expected place a text is looked for: about one dense page."""
MAX_FOOTER_POINTS = 150
"""The greatest distance of a running footer from the bottom of its page."""
_MARKUP_OR_LETTER = re.compile(r"</?(?:[su]|su[bp]|br)>|\]\(http[^\s)]*\)|([^\W_])")
_PAGE_NUMBER = re.compile(rf"\d{{1,4}}(?: ?(?:/|of) ?\d+)?|{PAGE_LABEL}", re.IGNORECASE)
_REST_OF_WORD = re.compile(r"[^\s\w]*(?:/\w+>[^\s\w]*)*(?:(?<=\]\()http\S*)?")


class TextItem(Protocol):
    """A run of text on a page, as pdf-inspector lists it."""

    text: str
    page: int
    y: float
    """The height of its baseline above the bottom of the page, in points."""


@dataclass(frozen=True, slots=True)
class Restored:
    """A PDF's Markdown with the missing text."""

    markdown: str
    unplaced: list[TextItem]
    """The missing text that belongs to a table, whose cell is unknown."""


def restore_lines(markdown: str, items: Sequence[TextItem]) -> Restored:
    """Insert each missing item after the one before it, unless it is a running line."""
    items = [item for item in items if _letters(item.text)]
    ends = _Matcher(markdown).ends(items)
    running = set(_running(items))
    insertions: defaultdict[int, str] = defaultdict(str)
    unplaced = []
    place = 0
    previous: TextItem | None = None
    for index, (item, end) in enumerate(zip(items, ends, strict=True)):
        if end is not None:
            place = _REST_OF_WORD.match(markdown, end).end()  # type: ignore[union-attr]
        elif index in running:
            continue
        else:
            start = markdown.rfind("\n", 0, place) + 1
            line, rest = markdown[start:place], markdown[place:].partition("\n")[0]
            is_beside = any(
                _is_beside(item, other) for other in (previous, *items[index + 1 :][:1])
            )
            if line.startswith("|"):
                after = place + len(rest)
                if is_beside or markdown.startswith("\n|", after):
                    unplaced.append(item)
                else:
                    insertions[after] += f"\n\n{item.text.strip()}"
                continue
            is_open = bool(line) and not line.startswith("#") and not is_finished(line)
            is_inline = previous and previous.page == item.page and (is_open or rest.strip())
            gap = " " if is_inline or _is_beside(item, previous) else "\n\n"
            insertions[place] += gap + item.text.strip()
        previous = item
    starts = [0, *sorted(insertions)]
    parts = [
        markdown[start:end] + insertions[end] + ("" if end else "\n\n")
        for start, end in pairwise(starts)
    ]
    return Restored("".join(parts) + markdown[starts[-1] :], unplaced)


class _Matcher:
    """Finds texts in Markdown by their letters and digits, and uses each of those only once."""

    def __init__(self, markdown: str) -> None:
        letters = [
            (letter, match.end())
            for match in _MARKUP_OR_LETTER.finditer(markdown)
            for letter in _letters(match[1] or "")
        ]
        self._offsets = [offset for _, offset in letters]
        self._unused = bytearray(_encoded("".join(letter for letter, _ in letters)))

    def ends(self, items: Sequence[TextItem]) -> list[int | None]:
        """Return where each item ends in the Markdown, or None if it is missing."""
        texts = [_letters(item.text) for item in items]
        expected = list(self._expected(texts))
        ends: list[int | None] = [None] * len(items)
        longest_first = sorted(range(len(items)), key=lambda index: -len(texts[index]))
        for index in longest_first:
            if len(texts[index]) >= LONG_CHARACTERS:
                ends[index] = self._take(texts[index], expected[index], REACH_CHARACTERS)
        # An item that directly follows or precedes a found one is certain, however short it is.
        cursor = 0
        for index, text in enumerate(texts):
            ends[index] = ends[index] or self._take(text, cursor, 0)
            cursor = ends[index] or cursor
        for index in reversed(range(len(texts) - 1)):
            if not ends[index] and (end := ends[index + 1]):
                start = end - len(texts[index + 1]) - len(texts[index])
                ends[index] = self._take(texts[index], max(0, start), 0)
        for index in longest_first:
            ends[index] = ends[index] or self._take_words(items[index].text, expected[index])
        return [end and self._offsets[end - 1] for end in ends]

    def _expected(self, texts: Sequence[str]) -> Iterator[int]:
        """Estimate where each text starts, going by the long texts that occur only once."""
        counts = Counter(texts)
        cursor = 0
        for text in texts:
            if len(text) >= LONG_CHARACTERS and counts[text] == 1:
                reaches = (REACH_CHARACTERS, len(self._offsets))
                starts = (self._find(text, cursor, reach) for reach in reaches)
                cursor = next((start for start in starts if start is not None), cursor)
            yield cursor
            cursor += len(text)

    def _take_words(self, text: str, expected: int) -> int | None:
        """Find a text as a whole, or else word by word, since a table may have divided it."""
        if end := self._take(_letters(text), expected, REACH_CHARACTERS):
            return end
        words = list(filter(None, map(_letters, text.split())))
        if any(self._find(word, expected, REACH_CHARACTERS) is None for word in words):
            return None
        return max(self._take(word, expected, REACH_CHARACTERS) or 0 for word in words) or None

    def _take(self, text: str, expected: int, reach: int) -> int | None:
        if (start := self._find(text, expected, reach)) is None:
            return None
        self._unused[4 * start : 4 * (start + len(text))] = bytes(4 * len(text))
        return start + len(text)

    def _find(self, text: str, expected: int, reach: int) -> int | None:
        """Return the start of the unused occurrence that is nearest to the expected one."""
        wanted = _encoded(text)
        middle = 4 * expected
        starts = (
            self._unused.find(wanted, middle, middle + 4 * reach + len(wanted)),
            self._unused.rfind(wanted, max(0, middle - 4 * reach), middle + len(wanted)),
        )
        found = (start // 4 for start in starts if start >= 0 and start % 4 == 0)
        return min(found, key=lambda start: abs(start - expected), default=None)


def _running(items: Sequence[TextItem]) -> Iterator[int]:
    """Yield the indices of page numbers, and of the headers and footers that pages share."""
    families = defaultdict(list)
    numbers = {}
    for _, group in groupby(enumerate(items), lambda pair: pair[1].page):
        page = dict(group)
        heights = sorted({round(item.y) for item in page.values()})
        for index, item in page.items():
            is_top = round(item.y) in heights[-MARGIN_LINES:]
            is_bottom = round(item.y) in heights[:MARGIN_LINES] and item.y < MAX_FOOTER_POINTS
            if not (is_top or is_bottom):
                continue
            if _PAGE_NUMBER.fullmatch(item.text.strip()):
                numbers[index] = int(re.findall(r"\d+", item.text)[0]) - item.page
            else:
                families[family_of(item.text)].append(index)
    offsets = Counter(numbers.values())
    fewest = min(MIN_REPEATS, max(2, len({item.page for item in items})))
    for index, offset in numbers.items():
        if not offset or offsets[offset] >= fewest or not items[index].text.strip().isdigit():
            yield index
    for indices in families.values():
        if len(indices) > 1 and _differ_only_by_page([items[index] for index in indices]):
            yield from indices


def _differ_only_by_page(items: Sequence[TextItem]) -> bool:
    """Return whether lines are the same, apart from numbers that count their pages."""
    if len({re.sub(r"\d+", "0", item.text.strip()) for item in items}) > 1:
        return False
    rows = [list(map(int, re.findall(r"\d+", item.text))) for item in items]
    return all(
        len(set(column)) == 1
        or len({number - item.page for number, item in zip(column, items, strict=True)}) == 1
        for column in zip(*rows, strict=True)
    )


def _is_beside(item: TextItem, other: TextItem | None) -> bool:
    return other is not None and other.page == item.page and abs(other.y - item.y) < 3


def _letters(text: str) -> str:
    return re.sub(r"[\W_]+", "", unicodedata.normalize("NFKD", text))


def _encoded(text: str) -> bytes:
    return text.encode("utf-32-le")
