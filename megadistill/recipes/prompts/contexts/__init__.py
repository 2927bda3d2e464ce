"""Puts domain and general requests into the same conversations.

If only one side had earlier turns, a system prompt or tools, a model would choose its teacher by
those, and not by the request.
"""

from megadistill.recipes.prompts.contexts.rows import (
    GIVEN_SHARE,
    ROWS_PER_CONTEXT,
    WRITTEN_ID,
    Contexts,
    PairedRow,
)

__all__ = ["GIVEN_SHARE", "ROWS_PER_CONTEXT", "WRITTEN_ID", "Contexts", "PairedRow"]
