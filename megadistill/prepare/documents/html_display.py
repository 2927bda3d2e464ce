"""Rewrites a web page so that its text is what a browser shows."""

import re
from collections import defaultdict

from bs4 import BeautifulSoup, Tag

from megadistill.evaluate.answers.text import tokenize
from megadistill.prepare.documents.list_labels import format_number

LABEL = "data-number"
"""The attribute in which a numbered list item gets its label."""
MIN_HIDDEN_WORDS = 5
"""A shorter hidden text is probably the label of a button, and is not reported."""
_HIDDEN = re.compile(r"(?:\A|[;\s])(?:display\s*:\s*none|visibility\s*:\s*hidden)", re.IGNORECASE)
_STRUCK = re.compile(r"text-decoration[\w-]*\s*:[^;]*line-through", re.IGNORECASE)
_SHOWN = re.compile(r"display\s*:(?!\s*none)|visibility\s*:\s*visible", re.IGNORECASE)
_OPENERS = ("aria-controls", "data-target", "data-bs-target", "href")
_LIST_STYLES = {"a": "lowerLetter", "A": "upperLetter", "i": "lowerRoman", "I": "upperRoman"}
_MATH_SIGNS = {"msup": "^", "msub": "_", "mfrac": "/"}


def remove_hidden(soup: BeautifulSoup, content: Tag) -> list[str]:
    """Remove hidden and struck text, except for panels that open. Return the hidden sentences."""
    styles = _class_styles(soup)
    targets = {
        name.lstrip("#")
        for element in soup.find_all(True)
        for attribute in _OPENERS
        for name in str(element.get(attribute, "")).split()
    }
    hidden = []
    struck = []
    for element in content.find_all(True):
        classes = element.get_attribute_list("class")
        style = ";".join([*(styles[name] for name in classes), str(element.get("style", ""))])
        if _STRUCK.search(style):
            struck.append(element)
        elif element.has_attr("hidden") or (_HIDDEN.search(style) and not _SHOWN.search(style)):
            opens = element.get("role") == "tabpanel" or element.get("hidden") == "until-found"
            is_needed = element.name in ("html", "body") or element.find("math", recursive=False)
            if not (opens or is_needed or element.get("id") in targets):
                hidden.append(element)
    for element in struck:
        element.extract()
    texts = [" ".join(element.extract().get_text(" ").split()) for element in hidden]
    return [text for text in texts if len(tokenize(text)) >= MIN_HIDDEN_WORDS]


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


def _class_styles(soup: BeautifulSoup) -> defaultdict[str, str]:
    """Collect the declarations for each class. A conditional rule counts only if it shows text."""
    styles: defaultdict[str, str] = defaultdict(str)
    for sheet in soup.find_all("style"):
        depth = 0
        css = re.sub(r"/\*.*?\*/", "", sheet.get_text(), flags=re.DOTALL)
        selectors = ""
        for text, brace in re.findall(r"([^{}]*)([{}]|\Z)", css):
            if brace == "{":
                selectors = text.rpartition(";")[2]
                depth += 1
                continue
            for selector in map(str.strip, selectors.split(",")):
                is_plain = depth == 1 and re.fullmatch(r"\w*\.[\w-]+", selector)
                if (is_plain and sheet.get("media") != "print") or _SHOWN.search(text):
                    for name in re.findall(r"\.([\w-]+)", selector.rpartition(" ")[2]):
                        styles[name] += f";{text}" if is_plain else ";display: block"
            selectors = ""
            depth -= 1
    return styles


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
