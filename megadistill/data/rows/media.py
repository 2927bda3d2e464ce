"""Recognizes images, audio and video by their values, and refuses a row that leaves any unread."""

import base64
import re
from collections.abc import Container, Iterator, Sequence
from contextlib import suppress
from pathlib import Path, PurePath
from typing import Any

from megadistill.config.rows import IMAGE_FIELDS, Message
from megadistill.data.images.folders import ImageFolders
from megadistill.data.images.store import images_in, is_same_image
from megadistill.data.readers.literals import parsed
from megadistill.data.readers.raw_rows import BadRowError
from megadistill.data.rows.cells import Cells, is_blank

URL = re.compile(r"(?!file:)\w+://")
IMAGE_TYPES = "png|jpe?g|webp|gif|bmp|tiff?|dcm|heic|avif|svg"
_TYPES = rf"{IMAGE_TYPES}|jfif|heif|jp2|jxl|dicom|nii(\.gz)?"
IMAGE_NAME = re.compile(rf"[^/\s]\.({_TYPES})\Z", re.IGNORECASE)
RECORDING_NAME = re.compile(r"\.(mp3|mp4|wav|flac|ogg|m4a|avi|mkv|webm)\Z", re.IGNORECASE)
_IMAGE_URL = re.compile(
    rf"[^?#]*/[^?#:]*\.({_TYPES})($|[?#])|.*[?&](fm|format)=({_TYPES})\b|\w+://(img|images?)\d*\.",
    re.IGNORECASE,
)
"""Matches the address of an image, but not of a page about it, such as `/wiki/File:Hull.jpg`."""
_START = re.compile(
    rb"\x89PNG|\xff\xd8\xff|GIF8[79]a|BM.{4}\0{4}|II\*\0|MM\0\*|RIFF.{4}(WEBP|WAVE|AVI )"
    rb"|.{4}(ftyp|jP  |JXL )|.{128}DICM|ID3[\2-\4]|fLaC|OggS\0",
    re.DOTALL,
)
"""Matches the first bytes of the common formats."""
_START_SIZE = 132
_BASE64 = re.compile(r"(?:[A-Za-z0-9+/]{4}){12,44}")
_DATA_URL = re.compile(r"data:(image|audio|video)/")
_PICTURE_KEY = re.compile(
    r"(image|img|picture|photo|figure|screenshot)s?(\W?_?(url|uri|link|src|path|file|\d++)s?)*$",
    re.IGNORECASE,
)
_ORIGIN_KEY = re.compile(r"(^|[._ ])source(.?(file|name|path))*$", re.IGNORECASE)
MAX_PATH_LENGTH = 1024


def leaves(value: Any, name: str, skipped: Container[str] = ()) -> Iterator[tuple[str, Any]]:
    """Yield the single values in a field with their dotted names, except those below `skipped`."""
    if name in skipped:
        return
    with suppress(BadRowError):  # The limits apply only to what is read.
        value = parsed(value)
    if isinstance(value, dict):
        for key, item in value.items():
            yield from leaves(item, f"{name}.{key}", skipped)
    elif isinstance(value, list | tuple):
        are_numbers = all(isinstance(item, int | float) for item in value)
        for item in value[:2] if are_numbers else value:  # There may be thousands of token IDs.
            yield from leaves(item, name, skipped)
    elif not is_blank(value):
        yield name, value


def unread_values(cells: Cells, known: Container[str]) -> dict[str, list[Any]]:
    """Collect the single values that neither the row's reader nor its caller has used."""
    values: dict[str, list[Any]] = {}
    for field, value in (*cells.values.items(), *cells.turn_values):
        for name, item in () if field in known else leaves(value, str(field), cells.used):
            values.setdefault(name, []).append(item)
    return values


def media_file(value: Any, folders: ImageFolders) -> Path | None:
    """Return the file that a value names, if it exists and is an image, a sound or a video."""
    if not isinstance(value, str) or len(value) > MAX_PATH_LENGTH:
        return None
    text = value.strip()
    file = folders.find(text) if IMAGE_NAME.search(text[-20:]) or folders.may_have(text) else None
    if file is None or IMAGE_NAME.search(file.name) or RECORDING_NAME.search(file.name):
        return file
    with suppress(OSError), file.open("rb") as stream:
        return file if _START.match(stream.read(_START_SIZE)) else None
    return None


def reject_unread_media(
    unread: dict[str, list[Any]], turns: Sequence[Message], cells: Cells, folders: ImageFolders
) -> None:
    """Raise `BadRowError` if unread values are media, or their addresses, that the turns lack."""
    if not cells.settings.images:
        return
    digests = [marker[1] for marker in images_in(turns)]

    def is_lost(name: str, value: Any) -> bool:
        if content := _content(value) or media_file(value, folders):
            return not is_same_image(content, digests)
        if not isinstance(value, str):
            return isinstance(value, Path) or hasattr(value, "getbands")
        return _is_address(value.strip(), name, cells, has_images=bool(digests)) and not any(
            value.strip() in str(turn.get("content")) for turn in turns
        )

    lost = {
        name: value for name, values in unread.items() for value in values if is_lost(name, value)
    }
    if lost:
        raise BadRowError("unread_image", _explained(lost, cells))


def _content(value: Any) -> bytes | None:
    """Return the bytes of a value that holds a file itself, plainly or in Base64."""
    if isinstance(value, bytes):
        return value if _START.match(value) else None
    if not isinstance(value, str):
        return None
    start = _BASE64.match(value)
    if not (_DATA_URL.match(value) or (start and _START.match(base64.b64decode(start[0])))):
        return None
    with suppress(ValueError):
        return base64.b64decode(value.rpartition(",")[2])
    return value.encode(errors="replace")


def _is_address(text: str, name: str, cells: Cells, *, has_images: bool) -> bool:
    """Return whether a text is the URL of an image, or the name of one that is not on disk.

    The field's name counts only where the text alone leaves that open.
    """
    if len(text) > 2 * MAX_PATH_LENGTH or "." not in text:
        return False
    is_picture = _PICTURE_KEY.search(name) is not None
    # A sentence may end with a file's name, but a cell may also list several names.
    if not is_picture and re.search("(?<![,;]) ", text):
        return False
    if URL.match(text):
        is_address = bool(_IMAGE_URL.match(text)) or (is_picture and not has_images)
    else:
        # A text may come from a scan, and a source that names its images has left the others out.
        is_unwanted = _ORIGIN_KEY.search(name) or cells.settings.images != IMAGE_FIELDS
        is_address = bool(IMAGE_NAME.search(text)) and not is_unwanted
    return is_address and not (has_images and PurePath(text).stem in _shown_stems(cells))


def _shown_stems(cells: Cells) -> set[str]:
    """List the names of the files that a row shows, which its other fields may repeat."""
    values = (value for name in cells.used for _, value in leaves(cells.peek(name), name))
    return {PurePath(v).stem for v in values if isinstance(v, str) and IMAGE_NAME.search(v)}


def _explained(lost: dict[str, Any], cells: Cells) -> str:
    names = ", ".join(lost)
    name, example = next(iter(lost.items()))
    if cells.image_folder is None:
        advice = "Only training and evaluation read images"
    elif isinstance(example, str) and URL.match(example.strip()):
        advice = "URLs are never fetched. Download the images, and write their paths instead"
    else:
        advice = (
            "To show images to the model, list all their fields in the source's `images`, and any "
            "separate folder in `image_root`. Audio and video are not supported"
        )
    return (
        f"has an image or other media in {name!r} ({example!r:.80}), which is not read. {advice}. "
        f"If the text does not depend on it, set `ignore: [{names}]` in the source"
    )
