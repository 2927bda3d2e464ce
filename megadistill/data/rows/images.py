"""Reads a row's images, and puts their markers into its user turns. Nothing is fetched."""

import base64
import io
import re
from pathlib import Path
from typing import Any

from megadistill.config.rows import IMAGE_FIELDS, SidecarConfig, field_names
from megadistill.data.images.folders import ImageFolders
from megadistill.data.images.store import PLACEHOLDER, images_in, store_image
from megadistill.data.readers.files import BadRowError
from megadistill.data.readers.literals import parsed
from megadistill.data.rows.cells import Cells, Values, is_blank
from megadistill.data.rows.markup import CODE, open_tags
from megadistill.data.rows.media import IMAGE_TYPES, RECORDING_NAME, URL, media_file

_KEYS = ("bytes", "path", "image", "image_url", "url", "source", "base64", "data")
"""The keys that hold an image in a content part, or in the Image feature of `datasets`."""
_FIELD = re.compile("image|img|picture|photo|^file_?name$")
_SUFFIX = re.compile(rf"\.({IMAGE_TYPES})\Z", re.IGNORECASE)
_NUMBERED = re.compile(rf"{CODE.pattern}|<\|?image[ _-]?(\d{{1,2}})\|?>", re.IGNORECASE | re.DOTALL)
"""Matches a reference to one of a row's images, as MMMU and Phi-3 write it, or code to skip."""
_ENCODED = ("data:", "iVBORw0KGgo", "/9j/")
"""The starts of a `data:` URL, and of a PNG and a JPEG file in Base64."""


def part_text(part: dict[str, Any], name: str, folders: ImageFolders) -> str:
    """Return the marker of a content part's image, or a placeholder if a field holds it."""
    image = _unwrapped(part)
    return PLACEHOLDER if image is None else _marker(image, name, folders)


def place_images(
    turns: list[dict[str, Any]], cells: Cells, options: dict[str, str] | None = None
) -> None:
    """Put the images of the row's fields where the placeholders are, or else before its question.

    `options` are those of a multiple-choice question. Raises `BadRowError`.
    """
    folders = cells.image_folder
    assert folders is not None
    questions = [turn for turn in turns if turn["role"] == "user"]
    names = _fields(cells) if questions else []
    if questions and not names and not images_in(questions):
        names = _fields_with_files(cells, folders)
    if not names and (cells.num_image_parts or _places(questions)):
        # `_marker` says why the value is no image.
        names = [name for name in image_fields(cells.values, cells.settings) if cells.find([name])]
    # An empty field keeps its number.
    numbered = [
        None if image is None else _marker(image, name, folders)
        for name in names
        for image in _images(cells.peek(name)) or [None]
    ]
    markers = [marker for marker in numbered if marker]
    if not (markers or cells.num_image_parts):
        return
    cells.used.update(names)
    first = None if cells.settings.is_lenient else _resolve(turns, options or {}, numbered)
    if first is not None:
        markers = [f"image {n}: {one}\n" for n, one in enumerate(numbered, start=first) if one]
    places = [
        (turn, match.start())
        for turn in questions
        for match in re.finditer(PLACEHOLDER, turn["content"])
    ]
    if len(places) != len(markers) and not cells.num_image_parts:
        places = _places(questions)
    if places and len(places) != len(markers):
        why = (
            f"has {len(places)} place(s) for an image, but {len(markers)} image(s) in "
            f"{', '.join(map(repr, names or IMAGE_FIELDS[:1]))}. List all their fields in the "
            "source's `images`"
        )
        raise BadRowError("bad_image", why)
    if not places:  # The field may repeat the images of content parts.
        shown = {marker[0] for marker in images_in(questions)}
        markers = [marker for marker in markers if not any(one in marker for one in shown)]
        questions[0]["content"] = "".join(markers) + questions[0]["content"]
    for (turn, start), marker in reversed(list(zip(places, markers, strict=False))):
        text = turn["content"]
        turn["content"] = text[:start] + marker + text[start + len(PLACEHOLDER) :]


def _places(questions: list[dict[str, Any]]) -> list[tuple[dict[str, Any], int]]:
    """List the turn and the position of each placeholder that is not merely mentioned."""
    tags = ((turn, tag) for turn in questions for tag in open_tags(turn["content"]))
    return [(turn, tag.start()) for turn, tag in tags if tag[0] == PLACEHOLDER]


def _resolve(
    turns: list[dict[str, Any]], options: dict[str, str], markers: list[str | None]
) -> int | None:
    """Turn references such as `<image 2>` into words, and return the first image's number.

    References may recur in any order, and in options and answers, so the images are labeled
    instead of replacing them. Without references, the result is None.
    """
    texts = [*((turn, "content") for turn in turns), *((options, key) for key in options)]
    numbers = {int(n) for holder, key in texts for n in _NUMBERED.findall(holder[key]) if n}
    if not numbers:
        return None
    first = 0 if 0 in numbers else 1
    by_number = dict(enumerate(markers, start=first))
    if absent := [number for number in sorted(numbers) if not by_number.get(number)]:
        why = (
            f"refers to image {absent[0]}, which it does not have. List the fields of all its "
            "images, in order, in the source's `images`"
        )
        raise BadRowError("bad_image", why)
    for holder, key in texts:
        holder[key] = _NUMBERED.sub(
            lambda one: f"image {int(one[1])}" if one[1] else one[0], holder[key]
        )
    return first


def image_files(cells: Cells) -> str | None:
    """Name an unused field that has image files. A field called `image` may have anything."""
    return next((name for name in _fields(cells) if cells.find([name])), None)


def _fields(cells: Cells) -> list[str]:
    """List the fields that the source names, or the one whose name and value both say image."""
    names = image_fields(cells.values, cells.settings)
    if cells.settings.images != IMAGE_FIELDS:
        return names if any(cells.find([n]) and _images(cells.peek(n)) for n in names) else []
    names = [n for n in names if cells.find([n]) and any(map(_is_image, _images(cells.peek(n))))]
    if len(names) > 1:
        why = (
            f"has images in each of {names}. List those to show, in order, in the source's "
            f"`images`, as in `images: [{', '.join(names)}]`, and any others in `ignore`"
        )
        raise BadRowError("bad_image", why)
    return names


def _fields_with_files(cells: Cells, folders: ImageFolders) -> list[str]:
    """List the field that names existing images, whatever it is called, if there is only one."""
    if cells.settings.images != IMAGE_FIELDS or cells.settings.is_lenient:
        return []
    names = [
        name
        for name, value in cells.values.items()
        if name not in cells.used
        and (file := media_file(value[0] if isinstance(value, list) and value else value, folders))
        and not RECORDING_NAME.search(file.name)
    ]
    if len(names) != 1:
        return []
    if not _FIELD.search(str(names[0]).casefold()):
        cells.notes.append(
            f"The images that {names[0]!r} names are shown to the model. If they should not be, "
            "list that field in `ignore`."
        )
    return names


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
        return text.startswith(_ENCODED) or bool(_SUFFIX.search(text) and not URL.match(text))
    return isinstance(value, bytes | Path) or hasattr(value, "getbands")


def _marker(image: Any, name: str, folders: ImageFolders) -> str:
    try:
        return store_image(_content(image, folders))
    except ValueError as error:
        shown = f" {str(image)[:80]!r}" if isinstance(image, str | Path) else ""
        raise BadRowError("bad_image", f"has an image{shown} in {name!r}, but {error}") from None


def _content(image: Any, folders: ImageFolders) -> Path | bytes:
    if isinstance(image, bytes):
        return image
    if hasattr(image, "getbands"):  # A PIL image from a custom source.
        stream = io.BytesIO()
        image.save(stream, "TIFF")
        return stream.getvalue()
    text = str(image).strip()
    if text.startswith(_ENCODED):
        return base64.b64decode(text.rpartition(",")[2])
    if URL.match(text):
        raise ValueError("URLs are never fetched. Download it, and give its path")
    return folders.require(text)
