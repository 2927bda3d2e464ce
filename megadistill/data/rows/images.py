"""Reads a row's images, and puts their markers into its user turns. Nothing is fetched."""

import base64
import io
import os
import re
from pathlib import Path
from typing import Any

from megadistill.config.rows import IMAGE_FIELDS, SidecarConfig, field_names
from megadistill.data.images.store import PLACEHOLDER, images_in, store_image
from megadistill.data.readers.files import BadRowError
from megadistill.data.readers.literals import parsed
from megadistill.data.rows.cells import Cells, Values, is_blank

_KEYS = ("bytes", "path", "image", "image_url", "url", "source", "base64", "data")
"""The keys that hold an image in a content part, or in the Image feature of `datasets`."""
_FIELD = re.compile("image|img|picture|photo|^file_?name$")
_URL = re.compile(r"(?!file:)\w+://")
_SUFFIX = re.compile(r"\.(png|jpe?g|webp|gif|bmp|tiff?|dcm|heic|avif|svg)\Z", re.IGNORECASE)
_ENCODED = ("data:", "iVBORw0KGgo", "/9j/")
"""The starts of a `data:` URL, and of a PNG and a JPEG file in Base64."""


def part_text(part: dict[str, Any], name: str, folder: Path) -> str:
    """Return the marker of a content part's image, or a placeholder if a field holds it."""
    image = _unwrapped(part)
    return PLACEHOLDER if image is None else _marker(image, name, folder)


def place_images(turns: list[dict[str, Any]], cells: Cells, folder: Path) -> None:
    """Put the images of the row's field where the placeholders are, or else before its question.

    Raises `BadRowError`.
    """
    questions = [turn for turn in turns if turn["role"] == "user"]
    num_places = sum(turn["content"].count(PLACEHOLDER) for turn in questions)
    name, images = _field(cells)
    has_field = any(key in cells.values for key in image_fields(cells.values, cells.settings))
    is_placed = cells.num_image_parts or (num_places and (images or has_field))
    if not (is_placed or (questions and image_files(cells))):
        return
    if num_places and num_places != len(images):
        why = (
            f"has {num_places} place(s) for an image, but {len(images)} image(s) in "
            f"{name or IMAGE_FIELDS[0]!r}"
        )
        raise BadRowError("bad_image", why)
    assert name is not None
    cells.used.add(name)
    markers = [_marker(image, name, folder) for image in images]
    if not num_places:  # The field may repeat the images of content parts.
        shown = {marker[0] for marker in images_in(questions)}
        others = "".join(marker for marker in markers if marker not in shown)
        questions[0]["content"] = others + questions[0]["content"]
    for turn in questions:
        turn["content"] = re.sub(PLACEHOLDER, lambda _: markers.pop(0), turn["content"])


def image_files(cells: Cells) -> str | None:
    """Name the unused field that has image files. A field called `image` may have anything."""
    name, images = _field(cells)
    is_named = cells.settings.images != IMAGE_FIELDS
    return name if images and (is_named or any(map(_is_image, images))) else None


def _field(cells: Cells) -> tuple[str | None, list[Any]]:
    names = [name for name in image_fields(cells.values, cells.settings) if cells.find([name])]
    if cells.settings.images == IMAGE_FIELDS:
        with_images = [name for name in names if any(map(_is_image, _images(cells.peek(name))))]
        if len(with_images) > 1:
            why = f"has images in each of {with_images}. Choose one with the source's `images`"
            raise BadRowError("bad_image", why)
        names = with_images or names
    return (names[0], _images(cells.peek(names[0]))) if names else (None, [])


def _images(value: Any) -> list[Any]:
    value = parsed(value)
    images = map(_unwrapped, value if isinstance(value, list) else [value])
    return [image for image in images if image is not None]


def image_fields(values: Values, settings: SidecarConfig) -> list[str]:
    """List the named fields as this row spells them, and by default any others that have images."""
    spelled = {str(key).strip().casefold(): key for key in values}
    names = [spelled.get(name.casefold(), name) for name in field_names(settings.images)]
    if settings.images != IMAGE_FIELDS:
        return names
    others = ((name, key) for name, key in spelled.items() if name not in IMAGE_FIELDS)
    return names + [key for name, key in others if _has_images(name, values[key])]


def _has_images(name: str, value: Any) -> bool:
    """Recognize the bytes of a PNG or JPEG file in any field, and paths by the field's name."""
    if _FIELD.search(name):
        return any(map(_is_image, _images(value)))
    first = value[0] if isinstance(value, list) and value else value
    content = first.get("bytes") if isinstance(first, dict) else first
    return isinstance(content, bytes) and content.startswith((b"\x89PNG", b"\xff\xd8\xff"))


def _unwrapped(value: Any) -> Any:
    """Return the path, bytes or image inside an object, or None if there is none."""
    if not isinstance(value, dict):
        return None if is_blank(value) else value
    key = next((key for key in _KEYS if not is_blank(value.get(key))), None)
    if key in ("bytes", "base64", "data") and isinstance(value[key], str):
        return f"data:image/;base64,{value[key]}"
    return key and _unwrapped(value[key])


def _is_image(value: Any) -> bool:
    if isinstance(value, str):
        text = value.strip()
        return text.startswith(_ENCODED) or bool(_SUFFIX.search(text) and not _URL.match(text))
    return isinstance(value, bytes | Path) or hasattr(value, "getbands")


def _marker(image: Any, name: str, folder: Path) -> str:
    try:
        return store_image(_content(image, folder))
    except ValueError as error:
        shown = f" {str(image)[:80]!r}" if isinstance(image, str | Path) else ""
        raise BadRowError("bad_image", f"has an image{shown} in {name!r}, but {error}") from None


def _content(image: Any, folder: Path) -> Path | bytes:
    if isinstance(image, bytes):
        return image
    if hasattr(image, "getbands"):  # A PIL image from a custom source.
        stream = io.BytesIO()
        image.save(stream, "TIFF")
        return stream.getvalue()
    text = str(image).strip()
    if text.startswith(_ENCODED):
        return base64.b64decode(text.rpartition(",")[2])
    if _URL.match(text):
        raise ValueError("URLs are never fetched. Download it, and give its path")
    path = Path(os.path.expanduser(text.removeprefix("file://")))  # noqa: PTH111 - `~a.png` is a name
    # LLaMA-Factory's paths start at the data file, and those of ms-swift at the working directory.
    for file in (folder / path, path):
        if os.path.isfile(file):  # noqa: PTH113 - unlike `Path`, it accepts any text
            return file
    raise ValueError(
        f"there is no such file in {folder.absolute()} or the working directory. Move the rows "
        "beside their images, or write longer paths"
    )
