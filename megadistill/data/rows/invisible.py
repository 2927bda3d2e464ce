"""Removes the Unicode characters that spell a message which no reader of the text can see."""

import re

from megadistill.data.rows.cells import Cells
from megadistill.data.rows.drafts import Draft

_HIDDEN = re.compile(
    r"""
    (\U0001f3f4[\U000e0030-\U000e007a]{3,7}\U000e007f)  # A region's flag, which stays.
    | [\U000e0000-\U000e007f]+  # Tags, which mirror ASCII.
    | [\u200b-\u200d\u2060-\u2064\ufeff\ufe00-\ufe0f\U000e0100-\U000e01ef]{3,}
    """,
    re.VERBOSE,
)
"""Scripts and emoji need joiners and variation selectors, but at most two in a row."""


def without_hidden_message(text: str) -> str:
    """Remove tag characters, and runs of characters that have no width."""
    return text if text.isascii() else _HIDDEN.sub(r"\1", text)


def remove_hidden_messages(draft: Draft, cells: Cells) -> None:
    """Apply `without_hidden_message` to a row's turns, reasoning and options."""
    turns = [
        {key: without_hidden_message(v) if isinstance(v, str) else v for key, v in turn.items()}
        for turn in draft.turns
    ]
    options = {letter: without_hidden_message(text) for letter, text in draft.options.items()}
    if turns != draft.turns or options != draft.options:
        draft.turns = turns
        draft.options = options
        cells.notes.append("Some rows have text in invisible Unicode characters, which is removed.")
