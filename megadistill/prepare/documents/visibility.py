"""The limits below which a reader cannot see a text, in any format."""

import re
from collections.abc import Iterable, Sequence

from megadistill.data.rows.invisible import without_hidden_message

MIN_CONTRAST = 20
"""The least difference from the background in one color channel, out of 255."""
MIN_POINTS = 3
"""The smallest legible font size."""
WHITE = (255, 255, 255)
Color = Sequence[float]
"""Red, green and blue, from 0 to 255."""
_INVISIBLE = re.compile("[\u200b\u202d\u202e\u2060-\u2064\ufeff]")
"""Spaces without a width, and overrides of the text's direction."""


def stands_out(color: Color, backgrounds: Iterable[Color | None], opacity: float = 1) -> bool:
    """Return whether a color shows on any of the backgrounds. None is an unknown one."""
    return any(
        opacity * max(abs(a - b) for a, b in zip(color, behind, strict=True)) >= MIN_CONTRAST
        if behind is not None
        else opacity * 255 >= MIN_CONTRAST
        for behind in backgrounds
    )


def without_invisible(text: str) -> str:
    """Remove the characters that have no glyph, except those that scripts and emoji need."""
    return _INVISIBLE.sub("", without_hidden_message(text))
