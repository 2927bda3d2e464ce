"""Rewrites a web page so that its text is what a browser shows."""

import re

from bs4 import BeautifulSoup, Tag
from bs4.element import NavigableString

from megadistill.evaluate.answers.text import tokenize
from megadistill.prepare.documents.html_styles import STATES, Cascade, Look, hides_content
from megadistill.prepare.documents.list_labels import format_number

LABEL = "data-number"
"""The attribute in which a numbered list item gets its label."""
MIN_HIDDEN_WORDS = 5
"""A shorter hidden text is probably the label of a button, and is not reported."""
_PICTURES = ("img", "picture", "video", "svg")
_OPENERS = ("aria-controls", "data-target", "data-bs-target", "href")
_LIST_STYLES = {"a": "lowerLetter", "A": "upperLetter", "i": "lowerRoman", "I": "upperRoman"}
_MATH_SIGNS = {"msup": "^", "msub": "_", "mfrac": "/"}


def remove_hidden(soup: BeautifulSoup, content: Tag) -> list[str]:
    """Remove hidden and struck text, except for panels that open. Return the hidden sentences."""
    cascade = Cascade(soup)
    targets = {
        name.lstrip("#")
        for element in soup.find_all(True)
        for attribute in _OPENERS
        for name in str(element.get(attribute, "")).split()
    }
    around = {id(element) for element in (content, *content.parents)}
    hidden = []
    pending: list[tuple[Tag, Look]] = [(soup, Look())]
    while pending:
        element, outer = pending.pop()
        style = cascade.style_of(element)
        opens = element.get("role") == "tabpanel" or element.get("hidden") == "until-found"
        is_needed = id(element) in around or element.name in ("html", "body")
        if (
            opens
            or is_needed
            or element.get("id") in targets
            or element.find("math", recursive=False)
        ):
            style = {name: value for name, value in style.items() if name not in STATES}
        elif element.has_attr("hidden") or hides_content(style):
            hidden.append(element.extract().get_text(" "))
            continue
        if "line-through" in style.get("text-decoration-line", style.get("text-decoration", "")):
            element.extract()
            continue
        if style.get("position") == "absolute" and element.find_previous_sibling(_PICTURES):
            style = {"background-image": "url()", **style}
        look = outer.inside(style)
        if not look.is_legible:
            texts = [text for text in element.children if type(text) is NavigableString]
            hidden.append(" ".join(text.replace_with(" ") for text in texts))
        pending += [(child, look) for child in element.find_all(True, recursive=False)[::-1]]
    return [" ".join(text.split()) for text in hidden if len(tokenize(text)) >= MIN_HIDDEN_WORDS]


def spell_out(root: Tag) -> None:
    """Turn form controls, formulas and the numbers of lists into text."""
    for icon in root.select("td img[alt], td svg[aria-label]"):  # It may be a cell's check mark.
        if (cell := icon.find_parent("td")) and not cell.get_text().strip():
            icon.replace_with(str(icon.get("alt") or icon.get("aria-label") or ""))
    for control in root.select(":is(p, li, td, dd, label) :is(input, select)"):
        control.replace_with(_value_of(control))
    for formula in root.find_all("math"):
        formula.replace_with(_formula_text(formula))
    for items in root.find_all("ol"):
        _label_items(items)


def _value_of(control: Tag) -> str:
    if control.name == "select":
        return " ".join(option.get_text() for option in control.select("option[selected]"))
    if control.get("type") in ("checkbox", "radio"):
        return "☑" if control.has_attr("checked") else "☐"
    is_shown = control.get("type", "text") in ("text", "number", "date")
    return str(control.get("value", "")) if is_shown else ""


def _formula_text(formula: Tag) -> str:
    if source := formula.select_one("annotation[encoding*=tex]"):
        return source.get_text()
    for element in formula.find_all([*_MATH_SIGNS, "msqrt"])[::-1]:
        texts = [part.get_text().strip() for part in element.find_all(True, recursive=False)]
        if element.name == "msqrt":
            element.replace_with(f"√({''.join(texts)})")
        else:
            operands = (text if text.isalnum() else f"({text})" for text in texts)
            element.replace_with(_MATH_SIGNS[element.name].join(operands))
    return str(formula.get("alttext") or formula.get_text())


def _label_items(items: Tag) -> None:
    children = items.find_all("li", recursive=False)
    step = -1 if items.has_attr("reversed") else 1
    number = _integer(items, "start", 1 if step > 0 else len(children))
    style = _LIST_STYLES.get(str(items.get("type")), "decimal")
    for item in children:
        number = _integer(item, "value", number)
        item[LABEL] = f"{format_number(number, style)}."
        number += step
    items.name = "ul"


def _integer(element: Tag, attribute: str, default: int) -> int:
    match = re.match(r"\s*-?\d{1,9}", str(element.get(attribute)))
    return int(match[0]) if match else default
