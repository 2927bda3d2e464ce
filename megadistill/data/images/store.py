"""Keeps images under the hash of their bytes, in `MEGADISTILL_CACHE/images`.

An entry is a link to the user's file, or a copy if the row holds the bytes. Each file with those
bytes gets its own link, which is never redirected, because a running job may depend on it. Reading
a row restores its entries, so the directory can be deleted between jobs.
"""

import base64
import hashlib
import io
import os
import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import lru_cache
from itertools import count, takewhile
from pathlib import Path
from typing import TYPE_CHECKING

from megadistill.common.utils.atomic import atomic_file
from megadistill.config.fields import cache_dir
from megadistill.config.rows import Message

if TYPE_CHECKING:
    from PIL.Image import Image

DIGEST_LENGTH = 30
"""The number of hexadecimal digits in an image's hash."""
MARKER = re.compile(rf"<image ([0-9a-f]{{{DIGEST_LENGTH}}}) (\d{{1,8}})x(\d{{1,8}})>")
"""Matches an image in the text of a user turn, with its hash, width and height."""
PLACEHOLDER = "<image>"
"""The text with which a row marks the place of an image."""
FORMATS = ("PNG", "JPEG", "WEBP", "GIF", "BMP", "TIFF")
MAX_BYTES = 64 << 20
MAX_PIXELS = 80_000_000
MAX_NAMED = 3
"""The number of an image's files that an error names."""

_checked: dict[str, tuple[int, int] | str] = {}
"""The size of each image that this process has decoded, or why it was refused, by hash."""


def store_image(image: Path | bytes) -> str:
    """Check and store an image, and return its marker. Raises `ValueError` with the reason."""
    content = image if isinstance(image, bytes) else _read(image)
    if len(content) > MAX_BYTES:
        raise ValueError(f"it is larger than the limit of {MAX_BYTES >> 20} MiB")
    digest = _digest(content)
    if digest not in _checked:
        try:
            _checked[digest] = _decode(content).size
        except ValueError as error:
            _checked[digest] = str(error)
    if isinstance(result := _checked[digest], str):
        raise ValueError(result)
    width, height = result
    entry = next(_entries(digest))
    if entry.is_symlink() or not entry.exists():  # A copy outlasts any link.
        entry.parent.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        entry.parent.mkdir(exist_ok=True)
        if isinstance(image, bytes):
            with atomic_file(entry, sync=False) as temporary:
                temporary.write_bytes(image)
        else:
            _add_link(digest, image.resolve())
    return f"<image {digest} {width}x{height}>"


def is_same_image(image: Path | bytes, digests: Sequence[str]) -> bool:
    """Return whether an image is among the stored ones with these hashes."""
    with suppress(ValueError):
        if digests:
            return _digest(image if isinstance(image, bytes) else _read(image)) in digests
    return False


def load_image(digest: str) -> Image:
    """Return a stored image upright and in RGB. Raises `ValueError` if it is gone or changed."""
    entries = list(takewhile(os.path.lexists, _entries(digest))) or [next(_entries(digest))]
    for entry in entries:
        with suppress(ValueError):
            if entry.is_file() and _digest(content := _read(entry)) == digest:
                return _decode(content)
    files = " and ".join(str(entry.resolve()) for entry in entries[-MAX_NAMED:])
    raise ValueError(
        f"{files}: this image was changed or deleted after its row was read, or this node does "
        "not share MEGADISTILL_CACHE with the others. Restore it, and start again."
    )


@lru_cache(maxsize=4)  # Consecutive requests often ask about the same image.
def data_url(digest: str) -> str:
    """Return a stored image as a `data:` URL, with the pixels that a local model would get."""
    stream = io.BytesIO()
    load_image(digest).save(stream, "PNG")
    return f"data:image/png;base64,{base64.b64encode(stream.getvalue()).decode()}"


def images_in(turns: Sequence[Message]) -> list[re.Match[str]]:
    """List the markers of a chat's images."""
    texts = (turn["content"] for turn in turns if turn["role"] == "user")
    return [marker for text in texts if isinstance(text, str) for marker in MARKER.finditer(text)]


def split_at_images(text: str) -> list[str | re.Match[str]]:
    """Split a text into its images' markers, and the nonempty texts around them."""
    parts: list[str | re.Match[str]] = []
    start = 0
    for marker in MARKER.finditer(text):
        parts += [text[start : marker.start()], marker]
        start = marker.end()
    return list(filter(None, [*parts, text[start:]]))


def _entries(digest: str) -> Iterator[Path]:
    """Yield the endless paths of an image's entries, which are created in this order."""
    folder = cache_dir() / "images" / digest[:2]
    return (folder / (f"{digest}.{number}" if number else digest) for number in count())


def _add_link(digest: str, file: Path) -> None:
    for entry in _entries(digest):
        with suppress(FileExistsError):  # Of two concurrent readers, only one gets the entry.
            entry.symlink_to(file)
        if not entry.is_symlink() or entry.readlink() == file:
            return


def _digest(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()[:DIGEST_LENGTH]


def _read(file: Path) -> bytes:
    try:
        with file.open("rb") as stream:
            return stream.read(MAX_BYTES + 1)
    except OSError as error:
        raise ValueError(f"it cannot be read ({error.strerror})") from None


def _decode(content: bytes) -> Image:
    from PIL import Image, ImageOps, UnidentifiedImageError  # noqa: PLC0415 - only rows with images need it

    too_large = f"it has more than the limit of {MAX_PIXELS:,} pixels"
    try:
        image = Image.open(io.BytesIO(content), formats=FORMATS)
        if image.width * image.height > MAX_PIXELS:
            raise ValueError(too_large)
        # Pillow would clip such values, or keep their high bytes, in which a 12-bit scan is black.
        if image.mode.startswith(("I", "F")) or re.search(";16[BLN]", str(image.tile)):
            raise ValueError("it has more than 8 bits per channel. Choose a window, and save that")
        if getattr(image, "is_animated", False) and image.format != "MPO":  # A photo's preview.
            raise ValueError("it has several frames. Save each as an image of its own")
        image.load()
        image.getexif()  # This caches the orientation.
        # Turning the image would write its tags again, which fails if one has the wrong type.
        for key in ("exif", "Raw profile type exif"):
            image.info.pop(key, None)
        upright = ImageOps.exif_transpose(image)
        if not upright.has_transparency_data:
            return upright.convert("RGB")
        white = Image.new("RGBA", upright.size, "white")
        return Image.alpha_composite(white, upright.convert("RGBA")).convert("RGB")
    except Image.DecompressionBombError:
        raise ValueError(too_large) from None
    except UnidentifiedImageError:
        raise ValueError(f"its format is none of {', '.join(FORMATS)}") from None
    except ValueError, MemoryError:
        raise
    except Exception as error:  # Pillow's parsers raise almost any type for a malformed file.
        raise ValueError(f"it is damaged ({error})") from error
