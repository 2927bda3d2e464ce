"""Finds the text that a PDF does not show, by rendering each page with and without its text."""

import io
import math
import zlib
from collections import defaultdict
from collections.abc import Collection, Iterator, Sequence
from ctypes import c_uint
from typing import Any

import numpy as np
import numpy.typing as npt
import pypdfium2 as pdfium
from pypdf import PdfWriter
from pypdf.generic import ContentStream, NameObject, NumberObject, StreamObject
from pypdfium2 import raw

from megadistill.prepare.documents.visibility import MIN_CONTRAST, MIN_POINTS, WHITE, stands_out

PAGE_PIXELS = 1600
"""The longer side of a rendered page, which is about two pixels per point."""
MAX_FORM_DEPTH = 15
MAX_LAYERS = 4
_Pixels = npt.NDArray[np.int16]
_Change = tuple[bytes, int, int]
"""An operator, and its operands before and after a text."""


def without_hidden_text(content: bytes) -> tuple[bytes, list[str]]:
    """Return a PDF whose hidden text is in the mode that converters skip, and that text by page.

    Raises `ValueError` if the text cannot be found in the page's content.
    """
    changes = {}
    removed = []
    with pdfium.PdfDocument(content) as pdf:
        for number, page in enumerate(pdf):
            reader = page.get_textpage()
            texts = list(page.get_objects([raw.FPDF_PAGEOBJ_TEXT], MAX_FORM_DEPTH, textpage=reader))
            if hidden := _hidden(page, texts):
                removed.append("".join(hidden.values()))
            needed = [_change(text, is_hidden=text in hidden) for text in texts]
            if any(needed):
                changes[number] = needed
            page.close()
    return (_rewritten(content, changes) if changes else content), removed


def _change(text: Any, *, is_hidden: bool) -> _Change | None:
    if is_hidden:
        return b"Tr", raw.FPDF_TEXTRENDERMODE_INVISIBLE, raw.FPDFTextObj_GetTextRenderMode(text)
    # pdf-inspector skips white text in a form even if it lies on a dark background.
    return (b"g", 0, 1) if text.level and _fill(text)[:3] == WHITE else None


def _rewritten(content: bytes, changes: dict[int, list[_Change | None]]) -> bytes:
    """Apply the changes, which are listed for all text objects of some pages."""
    pdf = PdfWriter(clone_from=io.BytesIO(content))
    parsed: dict[int, tuple[Any, ContentStream]] = {}
    places: dict[tuple[int, int], list[_Change | None]] = {}
    for number, needed in changes.items():
        page = pdf.pages[number]
        found = list(_text_operators(page, page.get("/Resources", {}), parsed, 0))
        if len(found) != len(needed):
            raise ValueError(f"page {number + 1} has hidden text that cannot be removed")
        for place, change in zip(found, needed, strict=True):
            places.setdefault(place, []).append(change)
    for (key, index), uses in sorted(places.items(), reverse=True):
        if uses[0] and len(set(uses)) == 1:  # A form may be drawn several times.
            operator, *values = uses[0]
            operations = parsed[key][1].operations
            before, after = (([NumberObject(value)], operator) for value in values)
            operations[index : index + 1] = [before, operations[index], after]
    for holder, stream in parsed.values():
        if holder.get("/Subtype") == "/Form":
            holder.pop("/DecodeParms", None)
            holder[NameObject("/Filter")] = NameObject("/FlateDecode")
            StreamObject.set_data(holder, zlib.compress(stream.get_data()))
        else:
            holder.replace_contents(stream)
    output = io.BytesIO()
    pdf.write(output)
    return output.getvalue()


def _text_operators(
    holder: Any, resources: Any, parsed: dict[int, tuple[Any, ContentStream]], depth: int
) -> Iterator[tuple[int, int]]:
    """Yield the page or form and the position of each operator that PDFium makes a text object."""
    if id(holder) not in parsed:
        source = holder if depth else holder.get_contents()
        parsed[id(holder)] = (holder, ContentStream(source, holder.indirect_reference.pdf, "bytes"))
    for index, (operands, operator) in enumerate(parsed[id(holder)][1].operations):
        if operator in (b"Tj", b"TJ", b"'", b'"'):
            strings = operands[0] if operator == b"TJ" else operands[-1:]
            if any(isinstance(string, bytes | str) and string for string in strings):
                yield id(holder), index
        elif operator == b"INLINE IMAGE":  # pypdf may drop the space before the closing `EI`.
            operands["data"] += b"\n"
        elif operator == b"Do" and depth + 1 < MAX_FORM_DEPTH:
            form = resources.get_object()["/XObject"][operands[0]]
            if form["/Subtype"] == "/Form":
                yield from _text_operators(
                    form, form.get("/Resources", resources), parsed, depth + 1
                )


def _hidden(page: Any, objects: Sequence[Any]) -> dict[Any, str]:
    """Return the text objects that a page does not show, with their texts."""

    def render(active: Collection[Any]) -> Any:
        for text in objects:
            raw.FPDFPageObj_SetIsActive(text, text in active)
        scale = PAGE_PIXELS / max(page.get_size())
        return page.render(scale, rev_byteorder=True, draw_annots=False)

    bare = render(())
    position = bare.get_posconv(page)
    background = bare.to_numpy()[..., :3].astype(np.int16)
    # Texts that overlap are rendered in separate layers, or one's ink would count for the other.
    layers: defaultdict[int, dict[Any, tuple[slice, slice]]] = defaultdict(dict)
    depths = np.zeros(background.shape[:2])
    texts = {text: text.extract() for text in objects}
    hidden = set()
    for text, content in texts.items():
        bounds, size = _geometry(text)
        corners = zip(position.to_bitmap(*bounds[:2]), position.to_bitmap(*bounds[2:]), strict=True)
        x, y = (slice(max(0, min(ends) - 1), max(0, max(ends) + 1)) for ends in corners)
        # PDFium gives no content for a text without a width. In Type 3, a period may look tiny.
        if size < (MIN_POINTS if any(map(str.isalnum, content)) else 0.1):
            hidden.add(text)
        elif content.strip():
            depth = math.ceil(depths[y, x].mean() - 0.3) if depths[y, x].size else 0
            layers[min(depth, MAX_LAYERS - 1)][text] = (y, x)
            depths[y, x] = depth + 1
    num_recognized = 0
    for layer in layers.values():
        bitmap = render(layer)
        for text, box in layer.items():
            behind = background[box]
            if not _shows(text, texts[text], bitmap.to_numpy()[box][..., :3], behind):
                hidden.add(text)
                is_over_ink = behind.size and np.ptp(behind, axis=(0, 1)).max() >= MIN_CONTRAST
                num_recognized += len(texts[text]) if is_over_ink else 0
    is_scan = num_recognized > sum(map(len, texts.values())) / 2  # Its image shows the same text.
    return {} if is_scan else {text: texts[text] for text in texts if text in hidden}


def _geometry(text: Any) -> tuple[tuple[float, ...], float]:
    """Return the left, bottom, right and top of a text on its page, and its size, in points."""
    matrix = pdfium.PdfMatrix()
    form = text
    while (form := form.container) is not None:
        matrix = matrix.multiply(form.get_matrix())
    left, bottom, right, top = bounds = matrix.on_rect(*text.get_bounds())
    a, b, c, d, *_ = text.get_matrix().multiply(matrix).get()
    points = abs(text.get_font_size()) * min(math.hypot(a, b), math.hypot(c, d))
    # A Type 3 font has a scale of its own, so its size alone does not tell.
    return bounds, max(points, min(right - left, top - bottom))


def _shows(text: Any, content: str, pixels: _Pixels, behind: _Pixels) -> bool:
    """Return whether a text changes the pixels in its box, and has a color that shows there."""
    mode = raw.FPDFTextObj_GetTextRenderMode(text)
    if not behind.size or mode == raw.FPDF_TEXTRENDERMODE_INVISIBLE:
        return False
    *color, alpha = _fill(text)
    extremes = (behind.min(axis=(0, 1)), behind.max(axis=(0, 1)))
    if mode == raw.FPDF_TEXTRENDERMODE_FILL and not stands_out(color, extremes, alpha / 255):
        return False
    may_lack_font = not (text.get_font().is_embedded or content.isascii())
    return may_lack_font or bool(np.abs(pixels - behind).max() >= MIN_CONTRAST)


def _fill(text: Any) -> tuple[int, ...]:
    """Return the red, green, blue and opacity of a text, from 0 to 255."""
    channels = [c_uint(value) for value in (0, 0, 0, 255)]
    raw.FPDFPageObj_GetFillColor(text, *channels)
    return tuple(channel.value for channel in channels)
