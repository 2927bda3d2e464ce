"""Rewrites the text of a Word file's paragraphs into the plain runs that Word shows."""

import re
from collections.abc import Iterator

from lxml import etree

from megadistill.prepare.documents.word_parts import Element, Styles, W, find, is_on, value_of

PAGE = "\ufffc"
"""The placeholder for a page number in a header or footer."""
_SYMBOL_FONT = re.compile(r"Symbol|Webdings|Wingdings(?: [23])?")
_WRAPPERS = ("fldSimple", "hyperlink", "dir", "bdo", "ruby", "rubyBase", "smartTag", "customXml")
_PAGE_FIELD = re.compile(r"\s*(?:PAGE|NUMPAGES|SECTIONPAGES)\b", re.IGNORECASE)
_RUBY_FIELD = re.compile(r"\s*EQ .*\\o.*\\s ?\\up.*\)[,;]([^()]*)\)\s*", re.IGNORECASE)


def new_run(text: str) -> Element:
    """Return a run without formatting."""
    run = etree.Element(f"{W}r")
    etree.SubElement(run, f"{W}t").text = text
    return run


def remove(element: Element) -> None:
    """Detach an element from its parent."""
    if (parent := element.getparent()) is not None:
        parent.remove(element)


def remove_unshown(root: Element, styles: Styles) -> None:
    """Remove deleted, hidden and struck text, placeholders, and the readings of ruby text."""
    _choose_alternatives(root)
    for element in list(root.iter(f"{W}del", f"{W}moveFrom", f"{W}rt", f"{W}rubyPr")):
        if len(element):  # An empty one marks its paragraph or row as deleted.
            remove(element)
    for row in list(root.iter(f"{W}tr")):
        if find(row, "trPr/del") is not None:
            remove(row)
    for control in root.iter(f"{W}sdt"):
        if is_on(find(control, "sdtPr/showingPlcHdr")):
            for text in control.iter(f"{W}t"):
                text.text = ""
    for run in list(root.iter(f"{W}r")):
        if any(is_on(styles.run_property(run, name)) for name in ("vanish", "strike", "dstrike")):
            run[:] = run.findall(f"{W}fldChar")


def simplify_runs(root: Element, styles: Styles, *, masks_pages: bool) -> Iterator[str]:
    """Replace fields, symbols and breaks with what they show. Yield the kinds that are left out."""
    yield from _resolve_simple_fields(root, masks_pages)
    yield from _resolve_complex_fields(root, masks_pages)
    for run in list(root.iter(f"{W}r")):
        _resolve_formatting(run, styles)
    for element in root.iter(f"{W}cr", f"{W}br", f"{W}ptab"):
        element.tag = f"{W}tab" if element.tag == f"{W}ptab" else f"{W}br"
        element.attrib.clear()  # Mammoth would join the words around a page break.
    for symbol in root.iter(f"{W}sym"):
        code = int(symbol.get(f"{W}char", "F000"), 16)
        if not _SYMBOL_FONT.fullmatch(symbol.get(f"{W}font", "")) and 0xA0 < code < 0xD800:
            symbol.tag = f"{W}t"
            symbol.text = chr(code)
    etree.strip_tags(root, *(W + name for name in _WRAPPERS))


def _choose_alternatives(root: Element) -> None:
    """Keep one form of any content that is stored in several, preferably the last with text."""
    for choices in list(root.iter("{*}AlternateContent")):
        with_text = [one for one in choices if one.find(f".//{W}t") is not None]
        kept = with_text[-1:] or choices[:1]
        choices[:] = [child for one in kept for child in one]
    etree.strip_tags(root, "{*}AlternateContent")


def _resolve_simple_fields(root: Element, masks_pages: bool) -> Iterator[str]:
    for field in root.iter(f"{W}fldSimple"):
        instruction = field.get(f"{W}instr", "")
        if masks_pages and _PAGE_FIELD.match(instruction):
            field[:] = [new_run(PAGE)]
        elif not len(field):
            yield from _add_result(field, instruction, None)


def _resolve_complex_fields(root: Element, masks_pages: bool) -> Iterator[str]:
    """Follow the fields whose instruction and result lie between markers, and may be nested."""
    instructions: list[str] = []
    starts: list[Element] = []
    texts: list[list[Element]] = []
    for element in list(root.iter(f"{W}fldChar", f"{W}instrText", f"{W}t")):
        kind = element.get(f"{W}fldCharType")
        if kind == "begin":
            instructions.append("")
            starts.append(element)
            texts.append([])
        elif starts and element.tag == f"{W}instrText":
            instructions[-1] += element.text or ""
        elif starts and element.tag == f"{W}t":
            texts[-1].append(element)
        elif starts and kind == "end":
            instruction = instructions.pop()
            start = starts.pop()
            result = texts.pop()
            if masks_pages and _PAGE_FIELD.match(instruction):
                for text in result:
                    text.text = ""
                element.addnext(new_run(PAGE))
            elif not result:
                yield from _add_result(element.getparent(), instruction, find(start, "ffData"))


def _add_result(parent: Element, instruction: str, form: Element | None) -> Iterator[str]:
    """Add what a field without a stored result shows, or else yield its kind."""
    if (choices := find(form, "ddList")) is not None:
        index = int(value_of(choices, "result") or value_of(choices, "default") or 0)
        entries = choices.findall(f"{W}listEntry")[index : index + 1]
        parent.extend(new_run(entry.get(f"{W}val", "")) for entry in entries)
    elif ruby := _RUBY_FIELD.fullmatch(instruction):
        parent.append(new_run(ruby[1]))
    elif name := re.match(r"\s*(EQ|SYMBOL)\b", instruction, re.IGNORECASE):
        yield f"{name[1].upper()} fields"


def _resolve_formatting(run: Element, styles: Styles) -> None:
    """Apply the formatting that changes a run's meaning, which Mammoth does not inherit."""
    fonts = styles.run_property(run, "rFonts")
    alignment = styles.run_property(run, "vertAlign")
    if (properties := find(run, "rPr")) is None:
        properties = etree.SubElement(run, f"{W}rPr")
    position = None if alignment is None else alignment.get(f"{W}val")
    is_raised = re.fullmatch(r"[4-9]|\d\d", value_of(run, "rPr/position") or "")
    if is_raised and re.fullmatch(r"[-+\u2212]?\d{1,2}", run.findtext(f"{W}t", "")):
        position = "superscript"
    etree.strip_elements(properties, f"{W}strike", f"{W}vertAlign")
    if position:
        etree.SubElement(properties, f"{W}vertAlign", {f"{W}val": position})
    font = "" if fonts is None else fonts.get(f"{W}ascii") or fonts.get(f"{W}hAnsi", "")
    if _SYMBOL_FONT.fullmatch(font):  # In such a font, the letter m shows a mu.
        for text in run.findall(f"{W}t"):
            for character in text.text or "":
                text.addprevious(_as_symbol(character, font))
            remove(text)


def _as_symbol(character: str, font: str) -> Element:
    code = ord(character)
    if 0x20 < code < 0x100 or 0xF020 <= code < 0xF100:
        return etree.Element(f"{W}sym", {f"{W}font": font, f"{W}char": f"{code:04X}"})
    return new_run(character)
