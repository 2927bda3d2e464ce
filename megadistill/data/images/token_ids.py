"""The token IDs of an image, which are negative and spell its hash.

Each holds a quarter of the hash, and the first is flagged, so that adjacent images stay apart.

Shape legend: N tokens of a sequence, I tokens of an image.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import groupby

import numpy as np

from megadistill.data.images.store import DIGEST_LENGTH
from megadistill.types import Int32Array, Int64Array

MIN_TOKENS = 4
_BITS = 4 * DIGEST_LENGTH // MIN_TOKENS
_FIRST = 1 << _BITS


@dataclass(frozen=True, slots=True)
class ImageTokens:
    """An image in a sequence. Text, such as the names of tiles, may lie between its tokens."""

    digest: str
    positions_I: Int64Array


def image_ids(digest: str, count: int) -> Int32Array:
    """Return the IDs of an image that has `count` tokens, which is at least `MIN_TOKENS`."""
    pieces = [int(digest, 16) >> (_BITS * number) & (_FIRST - 1) for number in range(MIN_TOKENS)]
    codes_I = np.resize(pieces, count)
    codes_I[0] += _FIRST
    return (~codes_I).astype(np.int32)


def find_images(token_ids: Sequence[int] | Int32Array | Int64Array) -> list[ImageTokens]:
    """List the images of a sequence, or of several packed ones, in order."""
    codes_N = ~np.asarray(token_ids, dtype=np.int64)
    positions = np.flatnonzero(codes_N >= 0)
    images = []
    for positions_I in np.split(positions, np.flatnonzero(codes_N[positions] >= _FIRST))[1:]:
        pieces = (codes_N[positions_I[:MIN_TOKENS]] % _FIRST).tolist()
        value = sum(piece << (_BITS * number) for number, piece in enumerate(pieces))
        images.append(ImageTokens(f"{value:0{DIGEST_LENGTH}x}", positions_I))
    return images


def decode_around_images(decode: Callable[[list[int]], str], token_ids: Sequence[int]) -> str:
    """Decode a sequence, with a note in place of each run of image tokens."""
    runs = (list(run) for _, run in groupby(token_ids, lambda token_id: token_id < 0))
    return "".join(f"[{len(run)} image tokens]" if run[0] < 0 else decode(run) for run in runs)
