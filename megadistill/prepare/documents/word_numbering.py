"""Counts a Word file's numbered paragraphs, whose numbers the file does not store."""

import re
from collections import defaultdict
from dataclasses import dataclass

from megadistill.prepare.documents.list_labels import format_number
from megadistill.prepare.documents.word_parts import Element, Styles, W, find, is_on, value_of

NUM_LEVELS = 9


@dataclass(frozen=True, slots=True)
class Item:
    """A paragraph's place in a list."""

    level: int
    label: str
    """Its number as Word shows it, such as `3.` or `(b)`. Empty for a bullet."""


class Numbering:
    """The lists of a Word file, and how far each has counted."""

    def __init__(self, root: Element, styles: Styles) -> None:
        self._styles = styles
        self._lists = {one.get(f"{W}numId"): one for one in root.iter(f"{W}num")}
        self._definitions = {
            one.get(f"{W}abstractNumId"): one for one in root.iter(f"{W}abstractNum")
        }
        # Lists that share a definition continue each other's numbers.
        self._counts: defaultdict[Element, dict[int, int]] = defaultdict(dict)
        self._begun: set[tuple[Element, int]] = set()

    def count(self, paragraph: Element) -> Item | None:
        """Count the next paragraph of the document. Return None if it is not in a list."""
        instance = self._lists.get(self._styles.paragraph_property(paragraph, "numPr/numId"))
        if instance is None or (definition := self._definition(instance)) is None:
            return None
        overrides = {_level_of(one): one for one in instance.iter(f"{W}lvlOverride")}
        levels = {_level_of(one): one for one in definition.iter(f"{W}lvl")}
        levels |= {n: own for n, one in overrides.items() if (own := find(one, "lvl")) is not None}
        style = value_of(paragraph, "pPr/pStyle")
        linked = (n for n, one in levels.items() if style and value_of(one, "pStyle") == style)
        level = int(self._styles.paragraph_property(paragraph, "numPr/ilvl") or next(linked, 0))
        if level not in levels:
            return None
        counts = self._counts[definition]
        restart = value_of(overrides.get(level), "startOverride")
        if restart and (instance, level) not in self._begun:
            counts.pop(level, None)
        self._begun.add((instance, level))
        if level in counts:
            counts[level] += 1
        for above in range(level + 1):
            start = value_of(overrides.get(above), "startOverride")
            counts.setdefault(above, int(start or value_of(levels.get(above), "start") or 0))
        for below in range(level + 1, NUM_LEVELS):
            if level < int(value_of(levels.get(below), "lvlRestart") or below):
                counts.pop(below, None)
        return Item(min(level, NUM_LEVELS - 1), _label(levels, level, counts))

    def _definition(self, instance: Element) -> Element | None:
        definition = self._definitions.get(value_of(instance, "abstractNumId"))
        if link := value_of(definition, "numStyleLink"):
            linked = (d for d in self._definitions.values() if value_of(d, "styleLink") == link)
            return next(linked, definition)
        return definition


def _level_of(element: Element) -> int:
    return int(element.get(f"{W}ilvl", 0))


def _label(levels: dict[int, Element], level: int, counts: dict[int, int]) -> str:
    if value_of(levels[level], "numFmt") == "bullet":
        return ""
    is_decimal = is_on(find(levels[level], "isLgl"))

    def number(match: re.Match[str]) -> str:
        index = int(match[1]) - 1
        style = None if is_decimal else value_of(levels.get(index), "numFmt")
        return format_number(counts[index], style or "decimal") if index in counts else ""

    pattern = value_of(levels[level], "lvlText")
    return re.sub(r"%(\d)", number, f"%{level + 1}." if pattern is None else pattern).strip()
