"""Opens the XML parts of a Word file, and resolves the formatting that its styles give."""

import posixpath
from collections.abc import Iterator
from functools import cached_property
from zipfile import ZipFile

from lxml import etree

type Element = etree._Element
NAMESPACE = "http://schemas.openxmlformats.org/wordprocessingml/2006/main"
W = f"{{{NAMESPACE}}}"
_STRICT_NAMESPACE = b"http://purl.oclc.org/ooxml/wordprocessingml/main"
_TOGGLED = ("vanish", "strike")
"""The properties that two styles turn off again if both set them (ECMA-376, 17.7.3)."""


def find(element: Element | None, path: str) -> Element | None:
    """Return the first element at a path such as `pPr/numPr`."""
    return None if element is None else element.find(W + path.replace("/", f"/{W}"))


def value_of(element: Element | None, path: str) -> str | None:
    """Return the `val` attribute of the first element at a path."""
    child = find(element, path)
    return None if child is None else child.get(f"{W}val")


def is_on(flag: Element | None) -> bool:
    """Return whether an on-off property is present and not turned off."""
    return flag is not None and flag.get(f"{W}val") not in ("0", "false", "off")


class WordParts:
    """The main part of a Word file, and the parts that it refers to."""

    def __init__(self, archive: ZipFile) -> None:
        self._archive = archive
        main = (path for _, kind, path in self._relationships("") if kind == "officeDocument")
        self._main = next(main, "word/document.xml")
        self._related = list(self._relationships(self._main))
        self.document = self._read(self._main)
        if (body := find(self.document, "body")) is None:
            raise ValueError("it is not a Word document")
        self.body: Element = body

    def of_kind(self, kind: str) -> Element:
        """Read a part such as `styles` or `footnotes`. A missing part is empty."""
        paths = (path for _, own, path in self._related if own == kind)
        return self._read(next(paths, f"word/{kind}.xml"))

    def referred_to(self, reference: Element) -> Element:
        """Read the part that an element's relationship ID names."""
        ids = [value for name, value in reference.items() if name.endswith("relationships}id")]
        return self._read(next((path for name, _, path in self._related if name in ids), ""))

    def _relationships(self, part: str) -> Iterator[tuple[str, str, str]]:
        """Yield the ID, the kind and the path of each part that a part refers to."""
        folder, name = posixpath.split(part)
        for one in self._read(posixpath.join(folder, "_rels", f"{name}.rels")):
            path = posixpath.normpath(posixpath.join(folder, one.get("Target", ""))).lstrip("/")
            if path in self._paths:
                yield one.get("Id", ""), posixpath.basename(one.get("Type", "")), path

    @cached_property
    def _paths(self) -> set[str]:
        return set(self._archive.namelist())

    def _read(self, path: str) -> Element:
        if path not in self._paths:
            return etree.Element("missing")
        xml = self._archive.read(path).replace(_STRICT_NAMESPACE, NAMESPACE.encode())
        parser = etree.XMLParser(resolve_entities=False, remove_comments=True, remove_pis=True)
        return etree.fromstring(xml, parser)


class Styles:
    """The styles of a Word file."""

    def __init__(self, root: Element) -> None:
        self.root = root
        self._styles = {style.get(f"{W}styleId"): style for style in root.iter(f"{W}style")}
        self._default = next(
            (
                name
                for name, style in self._styles.items()
                if style.get(f"{W}type") == "paragraph"
                and style.get(f"{W}default") in ("1", "true")
            ),
            None,
        )
        self._inherited: dict[tuple[str | None, str], Element | None] = {}

    def name_of(self, paragraph: Element) -> str:
        """Return the name of a paragraph's style in lowercase, or else its ID."""
        style = value_of(paragraph, "pPr/pStyle") or ""
        return (value_of(self._styles.get(style), "name") or style).lower()

    def paragraph_property(self, paragraph: Element, name: str) -> str | None:
        """Return the value of a paragraph's own property, or else that of its style."""
        style = value_of(paragraph, "pPr/pStyle") or self._default
        inherited = self._of_style(style, f"pPr/{name}")
        fallback = None if inherited is None else inherited.get(f"{W}val")
        return value_of(paragraph, f"pPr/{name}") or fallback

    def run_property(self, run: Element, name: str) -> Element | None:
        """Return the property that applies to a run, or to the mark of a paragraph's `pPr`."""
        path = f"rPr/{name}"
        if (own := find(run, path)) is not None:
            return own
        styles = (
            value_of(run, "rPr/rStyle"),
            value_of(next(run.iterancestors(f"{W}p"), None), "pPr/pStyle") or self._default,
            value_of(next(run.iterancestors(f"{W}tbl"), None), "tblPr/tblStyle"),
        )
        found = [one for style in styles if (one := self._of_style(style, path)) is not None]
        if name in _TOGGLED and (turned_on := list(filter(is_on, found))):
            return turned_on[0] if len(turned_on) % 2 else None
        return found[0] if found else find(self.root, f"docDefaults/rPrDefault/{path}")

    def shading(self, element: Element) -> Element | None:
        """Return the shading of a run, paragraph, cell or table, or else that of its style."""
        kind = element.tag.removeprefix(W)
        if kind == "r":
            return self.run_property(element, "shd")
        own = find(element, f"{kind}Pr/shd") if kind in ("p", "tc", "tbl") else None
        if own is None and kind == "p":
            return self._of_style(value_of(element, "pPr/pStyle") or self._default, "pPr/shd")
        return own

    def conditional_shading(self, table: Element) -> Iterator[Element]:
        """Yield every shading that a table's style gives to some of its cells."""
        name = value_of(table, "tblPr/tblStyle")
        for style in (name, value_of(self._styles.get(name), "basedOn")):
            if style and style in self._styles:
                yield from self._styles[style].iter(f"{W}shd")

    def _of_style(self, style: str | None, path: str) -> Element | None:
        key = (style, path)
        if key not in self._inherited and style and style in self._styles:
            self._inherited[key] = None  # This ends a cycle of styles that are based on each other.
            own = find(self._styles[style], path)
            parent = value_of(self._styles[style], "basedOn")
            self._inherited[key] = self._of_style(parent, path) if own is None else own
        return self._inherited.get(key)
