"""Removes the text of a Word file that is too small, or that does not show on its background."""

import re
from itertools import islice

from megadistill.prepare.documents.visibility import MIN_POINTS, WHITE, Color, stands_out
from megadistill.prepare.documents.word_parts import Element, Styles, W, find

NEARBY_BLOCKS = 5
"""How many blocks away from its anchor a floating picture or shape may lie behind the text."""
_CLEAR = "*[local-name()='noFill'] | */*/*[local-name()='alpha' and @*>=92000]"
"""A text's fill that is missing or transparent. Its `alpha` is 100,000 at full transparency."""
_IN_HIDDEN_SHAPE = "ancestor::*[*/@hidden='1' or contains(@style, 'visibility:hidden')]"
_BEHIND = ".//*[@behindDoc='1' or @behindDoc='true' or contains(@style, 'z-index:-')]"


def remove_illegible(root: Element, styles: Styles) -> str:
    """Replace the text that a reader cannot see with spaces, and return it."""
    removed = []
    for text in root.iter(f"{W}t"):
        if text.text and not _is_legible(text.getparent(), styles):
            removed.append(text.text)
            text.text = " "
    return "".join(removed).strip()


def _is_legible(run: Element, styles: Styles) -> bool:
    size = _value(styles.run_property(run, "sz"))
    if size.isdigit() and int(size) < 2 * MIN_POINTS:  # It counts half points.
        return False
    fill = run.find("*/{*}textFill")
    if (
        fill is not None
        and fill.xpath(_CLEAR)
        and run.find("*/{*}textOutline/{*}solidFill") is None
    ):
        return False
    if any(box.xpath(_IN_HIDDEN_SHAPE) for box in run.iterancestors(f"{W}txbxContent")):
        return False
    color = _color(_value(styles.run_property(run, "color")))  # Word adapts the color `auto`.
    return color is None or stands_out(color, _backgrounds(run, styles)) or _is_on_picture(run)


def _backgrounds(run: Element, styles: Styles) -> list[Color | None]:
    """List the colors that a run may lie on. None is an unknown one."""
    highlight = _value(styles.run_property(run, "highlight"))
    if highlight not in ("", "none"):
        return [{"white": WHITE, "black": (0, 0, 0), "yellow": (255, 255, 0)}.get(highlight)]
    possible: list[Color | None] = []
    for element in (run, *run.iterancestors()):
        if element.tag.endswith(("}group", "}wgp")):  # Another shape of the group may be behind it.
            return [None]
        if element.tag == f"{W}txbxContent" and (fill := _shape_fill(element)):
            return [*possible, _color(fill)]
        if fills := _fills(styles.shading(element)):
            return possible + fills
        # A table's style may shade its header or every other row.
        possible += [fill for one in styles.conditional_shading(element) for fill in _fills(one)]
    page = find(run.getroottree().getroot(), "background")
    return [*possible, WHITE if page is None else _color(page.get(f"{W}color", ""))]


def _fills(shading: Element | None) -> list[Color | None]:
    if shading is None or _value(shading) == "nil":
        return []
    if _value(shading) not in ("", "clear"):  # A pattern mixes in a second color.
        return [_color(shading.get(f"{W}color", "")) if _value(shading) == "solid" else None]
    fill = _color(shading.get(f"{W}fill", ""))
    return [] if fill is None else [fill]


def _shape_fill(box: Element) -> str:
    """Return the fill of a text box's shape as it is written, or nothing if it has none."""
    shape = box.getparent().getparent()
    if (properties := shape.find("{*}spPr")) is None:  # It is in VML, the older notation.
        return "" if shape.get("filled") in ("f", "false") else str(shape.get("fillcolor", "white"))
    if properties.find("{*}noFill") is not None:
        return ""
    color = properties.find("{*}solidFill/*")
    return "?" if color is None or len(color) else str(color.get("val", "?"))


def _is_on_picture(run: Element) -> bool:
    for block in run.iterancestors(f"{W}p", f"{W}tbl"):
        sides = (
            islice(block.itersiblings(preceding=side), NEARBY_BLOCKS) for side in (True, False)
        )
        if any(one.xpath(_BEHIND) for side in ([block], *sides) for one in side):
            return True
    return False


def _color(text: str) -> Color | None:
    if match := re.match(r"#?([\da-f]{6})\b", text, re.IGNORECASE):
        return tuple(bytes.fromhex(match[1]))
    return WHITE if re.match(r"white\b|lt1|bg1", text) else None


def _value(element: Element | None) -> str:
    return "" if element is None else str(element.get(f"{W}val", ""))
