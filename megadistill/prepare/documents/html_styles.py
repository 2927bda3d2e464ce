"""Applies a web page's CSS, to find out which of its texts a browser shows."""

import re
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Any

import tinycss2
from bs4 import BeautifulSoup, Tag
from soupsieve import SelectorSyntaxError
from tinycss2.color4 import parse_color

from megadistill.prepare.documents.visibility import MIN_POINTS, WHITE, Color, stands_out

Style = dict[str, str]
"""The values of an element's properties, in lowercase."""
_Rule = tuple[str, list[tuple[bool, str, str]], bool]
"""A selector, its declarations, and whether it applies on a screen."""
_GRADUAL = ("opacity", "max-height", "height")
STATES = ("display", "visibility", *_GRADUAL)
"""The properties that a script or an animation changes to show an element."""
_FAR = r"-(?:\d{4,}|[5-9]\d\d|\d{3,}(?=%|r?em|v[wh]))"
_HIDDEN = re.compile(
    rf"""; (?: display:none | content-visibility:hidden
    | (?:left|right|top|text-indent):{_FAR}
    | margin-(?:left|top):-(?:\d{{4}}|999)  # Smaller margins center or reorder visible columns.
    | transform:[^;]*(?:scale[xy]?\(0[,)]|translate[xy]?\({_FAR})
    | clip:rect\((?:[01](?:px)?[ ,]*){{4}}\) | clip-path:(?:inset\((?:50|100)%\)|circle\(0\D*\))
    ) | \A(?=.*;overflow(?:-[xy])?:(?:hidden|clip)).*;(?:max-)?(?:height|width):(?:0[a-z%]*|1px);
    """,
    re.VERBOSE,
)
_SHOWN = re.compile(r";(?:display:(?!none)|visibility:visible|opacity:1|max-height:[1-9])")
_DESKTOP = re.compile(r"(?:\s|only|screen|all|and|,|print(?=\s*,)|\(min-width[^)]*\))*")
"""The media queries that hold in a wide window."""
_POINTS = {"pt": 1, "px": 0.75, "": 0.75, "rem": 12, "in": 72, "cm": 28.3, "mm": 2.83}
_ATTRIBUTES = {"color": "color", "text": "color", "bgcolor": "background-color"}


@dataclass(frozen=True, slots=True, kw_only=True)
class Look:
    """What an element inherits from the elements around it."""

    color: Color | None = (0, 0, 0)
    alpha: float = 1
    background: Color | None = WHITE
    """None if it is unknown, as an image is."""
    opacity: float = 1
    points: float = 12
    is_hidden: bool = False
    variables: Mapping[str, str] = field(default_factory=dict)

    @property
    def is_legible(self) -> bool:
        backgrounds = [None if self.color is None else self.background]
        has_contrast = stands_out(self.color or WHITE, backgrounds, self.alpha * self.opacity)
        return has_contrast and self.points >= MIN_POINTS and not self.is_hidden

    def inside(self, style: Style) -> Look:
        """Return the look of a child that has this style."""
        variables = {**self.variables, **{k: v for k, v in style.items() if k.startswith("--")}}
        style = {
            name: re.sub(r"var\((--[\w-]+)\)", lambda use: variables.get(use[1], use[0]), value)
            for name, value in style.items()
        }
        color, alpha = self.color, self.alpha
        if (value := style.get("color", "inherit")) not in ("inherit", "currentcolor", "unset"):
            color, alpha = _color(value)
        background, cover = _color(style.get("background-color", "transparent"))
        if style.get("background-image", "none") != "none" or 0 < cover < 1:
            background = None
        elif not cover:
            background = self.background
        is_painted = "text" in (style.get("background-clip"), style.get("-webkit-background-clip"))
        is_hidden = {"hidden": True, "collapse": True, "visible": False}
        return Look(
            color=color,
            alpha=1 if is_painted else alpha,
            background=background,
            opacity=self.opacity * _scaled(style.get("opacity", ""), 1, {"": 1}),
            points=_scaled(style.get("font-size", ""), self.points, _POINTS),
            is_hidden=is_hidden.get(style.get("visibility", ""), self.is_hidden),
            variables=variables,
        )


class Cascade:
    """The style rules of a page, matched with its elements."""

    def __init__(self, soup: BeautifulSoup) -> None:
        self._declared: defaultdict[int, list[tuple[tuple[int, ...], str, str]]] = defaultdict(list)
        self._revealed: set[str] = set()
        """The classes that some state shows, such as that of an open tab."""
        names = {
            f"{sign}{name}"
            for element in soup.find_all(True)
            for sign, attribute in ((".", "class"), ("#", "id"))
            for name in element.get_attribute_list(attribute)
        }
        for sheet in soup.find_all("style"):
            rules = _sheet_rules(sheet.get_text(), str(sheet.get("media", "")))
            for selector, declared, applies in rules:
                is_plain = applies and re.fullmatch(r"\w*\.[\w-]+", selector)
                if not is_plain and _SHOWN.search(_written({k: v for _, k, v in declared})):
                    self._revealed.update(re.findall(r"\.([\w-]+)", selector.rpartition(" ")[2]))
                required = re.findall(r"[.#][\w-]+(?![\w\\-])", re.sub(r"[(\[].*", "", selector))
                if applies and names.issuperset(required):  # Matching is slow, and most rules fail.
                    self._match(soup, selector, declared)

    def style_of(self, element: Tag) -> Style:
        """Return the declarations that win for an element."""
        style = {
            name: str(element[attribute]).lower()
            for attribute, name in _ATTRIBUTES.items()
            if element.has_attr(attribute)
        }
        declared = self._declared.get(id(element), [])
        is_animated = any(name.startswith("animation") for _, name, _ in declared)
        if is_animated or self._revealed.intersection(element.get_attribute_list("class")):
            declared = [one for one in declared if one[1] not in STATES]
        elif any(name.startswith("transition") for _, name, _ in declared):  # A script opens it.
            declared = [one for one in declared if one[1] not in _GRADUAL]
        inline = _declarations(str(element.get("style", "")))
        declared = [
            *declared,
            *(((important, 1), name, value) for important, name, value in inline),
        ]
        return style | {name: value for _, name, value in sorted(declared, key=lambda one: one[0])}

    def _match(self, soup: Tag, selector: str, declared: list[tuple[bool, str, str]]) -> None:
        kinds = ("#", r"[.\[:]", r"(?:\A|[\s>+~])[a-zA-Z]")
        specificity = [len(re.findall(kind, selector)) for kind in kinds]
        with suppress(SelectorSyntaxError, NotImplementedError):  # Such as a pseudo-element.
            for element in soup.select(selector):
                self._declared[id(element)] += [
                    ((important, 0, *specificity), name, value)
                    for important, name, value in declared
                ]


def hides_content(style: Style) -> bool:
    """Return whether a style removes an element, clips it away, or moves it off the screen."""
    return bool(_HIDDEN.search(_written(style)))


def _written(style: Style) -> str:
    return "".join(f";{name}:{value}" for name, value in style.items()) + ";"


@lru_cache(maxsize=16)  # The pages of a site share their style sheets.
def _sheet_rules(css: str, media: str) -> list[_Rule]:
    return list(_rules(css, media))


def _rules(css: Any, media: str) -> Iterator[_Rule]:
    applies = bool(_DESKTOP.fullmatch(media.lower()))
    for rule in tinycss2.parse_stylesheet(css, skip_comments=True, skip_whitespace=True):
        if rule.type == "qualified-rule":
            declared = list(_declarations(rule.content))
            selectors = re.findall(r"(?:\([^)]*\)|[^,])+", tinycss2.serialize(rule.prelude))
            yield from ((selector.strip(), declared, applies) for selector in selectors)
        elif rule.type == "at-rule" and rule.lower_at_keyword in ("media", "layer", "supports"):
            query = tinycss2.serialize(rule.prelude) if rule.lower_at_keyword == "media" else ""
            yield from _rules(rule.content or "", f"{media} {query}")


def _declarations(css: str | Iterable[Any]) -> Iterator[tuple[bool, str, str]]:
    """Yield whether each declaration is important, its name and its value, without shorthands."""
    for one in tinycss2.parse_blocks_contents(css, skip_comments=True):
        if one.type != "declaration":
            continue
        tokens = [token for token in one.value if token.type not in ("comment", "whitespace")]
        parts = [token.serialize().lower() for token in tokens]
        values = {one.lower_name.replace("-webkit-text-fill-", ""): " ".join(parts)}
        if one.lower_name == "background":
            colors = [part for part in parts if parse_color(part) or part.startswith("var(")]
            images = [part for part in parts if re.match(r"url\(|[\w-]*gradient\(", part)]
            values["background-color"] = colors[0] if colors else "transparent"
            values["background-image"] = images[0] if images else "none"
        elif one.lower_name == "font":
            sizes = [part for part in parts if re.fullmatch(r"0|[\d.]+[a-z%]+", part)]
            values["font-size"] = sizes[0] if sizes else "medium"
        yield from ((one.important, name, value) for name, value in values.items())


def _color(value: str) -> tuple[Color | None, float]:
    """Return a color, or None if it is unknown, and its opacity."""
    color = parse_color(value) or parse_color(f"#{value}")  # Attributes may omit the sign.
    if color is None or isinstance(color, str) or color.space not in ("srgb", "hsl", "hwb"):
        return None, 1
    return [255 * (channel or 0) for channel in color.to("srgb").coordinates], color.alpha


def _scaled(value: str, inherited: float, units: Mapping[str, float]) -> float:
    """Read a size or an opacity. One that is not a plain quantity is the default."""
    factors = {**units, "em": inherited, "%": inherited / 100}
    match = re.fullmatch(r"(\d*\.?\d+)([a-z%]*)", value)
    if match and match[2] in factors:
        return float(match[1]) * factors[match[2]]
    return inherited if value in ("", "inherit") else units.get("rem", 1)
