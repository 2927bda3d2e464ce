"""Keeps images under the hash of their bytes, in `MEGADISTILL_CACHE/images`.

An entry is a link to the user's file, or a copy if the row holds the bytes. Reading a row restores
its entries, so the directory can be deleted between jobs.
"""

import base64
import hashlib
import io
import re
from collections.abc import Sequence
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


def store_image(image: Path | bytes) -> str:
    """Check and store an image, and return its marker. Raises `ValueError` with the reason."""
    content = image if isinstance(image, bytes) else _read(image)
    if len(content) > MAX_BYTES:
        raise ValueError(f"it is larger than the limit of {MAX_BYTES >> 20} MiB")
    width, height = _decode(content).size
    digest = _digest(content)
    entry = _entry(digest)
    is_linked = isinstance(image, Path) and entry.resolve() == image.resolve()
    if not is_linked and (entry.is_symlink() or not entry.exists()):  # A copy outlasts any link.
        entry.parent.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        entry.parent.mkdir(exist_ok=True)
        with atomic_file(entry, sync=False) as temporary:
            if isinstance(image, bytes):
                temporary.write_bytes(image)
            else:
                temporary.symlink_to(image.resolve())
    return f"<image {digest} {width}x{height}>"


def load_image(digest: str) -> Image:
    """Return a stored image upright and in RGB. Raises `ValueError` if it is gone or changed."""
    entry = _entry(digest)
    if not entry.is_file() or _digest(content := _read(entry)) != digest:
        raise ValueError(
            f"{entry.resolve()}: this image was changed or deleted after its row was read, or this "
            "node does not share MEGADISTILL_CACHE with the others. Restore it, and start again."
        )
    return _decode(content)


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


def _entry(digest: str) -> Path:
    return cache_dir() / "images" / digest[:2] / digest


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
        upright = ImageOps.exif_transpose(image)
    except Image.DecompressionBombError:
        raise ValueError(too_large) from None
    except UnidentifiedImageError:
        raise ValueError(f"its format is none of {', '.join(FORMATS)}") from None
    except (OSError, SyntaxError) as error:
        raise ValueError(f"it is damaged ({error})") from None
    if not upright.has_transparency_data:
        return upright.convert("RGB")
    white = Image.new("RGBA", upright.size, "white")
    return Image.alpha_composite(white, upright.convert("RGBA")).convert("RGB")
