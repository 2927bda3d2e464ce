"""Tells an answer from a prefill, the begun assistant turn that ends a prompt."""

import re
from collections.abc import Mapping
from typing import Any

from megadistill.data.rows.cells import Cells

_THOUGHT = "<think>"
_THOUGHT_END = "</think>"
_OPENINGS = (":", "\uff1a", ",", "{", "[", "(", "<answer>")
_GENERATION_PROMPT = re.compile(
    r"(?:[>|\uff5c]assistant(?:<?[|\uff5c][\w|]*>)*|\nassistant:|(?:\n|>|: )<think>)\s*\Z",
    re.IGNORECASE,
)
"""The end of a text that asks for an assistant turn in some prompt format."""


def is_in_thought(text: str) -> bool:
    """Return whether a text opens a thought and does not close it."""
    return _THOUGHT in text.rpartition(_THOUGHT_END)[2]


def opens_thought(text: str) -> bool:
    """Return whether a text ends with the opening of a thought, as no answer does."""
    return text.rstrip().endswith(_THOUGHT)


def breaks_off(text: str) -> bool:
    """Return whether a text visibly asks to be continued, as `Step 1:` does."""
    return not text.strip() or is_in_thought(text) or text.rstrip().endswith(_OPENINGS)


def gives_answer(text: str, reference: Any) -> bool:
    """Return whether a turn is a worked answer, which has the reference in its last line."""
    if breaks_off(text):
        return False
    last_line = text.strip().rpartition("\n")[2]
    result = str(reference).strip().rpartition("\n")[2]
    return re.search(rf"(?<!\w){re.escape(result)}(?!\w)", last_line) is not None


def prefill_text(turn: Mapping[str, Any]) -> str:
    """Write a begun turn as the text that the model continues."""
    reasoning = turn.get("reasoning_content")
    if not reasoning:
        return str(turn["content"])
    rest = f"\n{_THOUGHT_END}\n\n{turn['content']}" if turn["content"] else ""
    return f"{_THOUGHT}\n{reasoning}{rest}"


def note_prefill(name: str, cells: Cells) -> None:
    """Tell the user where the prefill in the field `name` applies."""
    cells.notes.append(
        f"The assistant turn that ends {name!r} is a prefill, and not the answer. The rollouts of "
        "a run continue it. It is dropped wherever answers are trained on, and in environments, "
        "evaluations and pipelines. If it is the answer, put the chat in `messages`."
    )


def note_unknown_format(text: str, name: str, cells: Cells) -> None:
    """Note a user's turn that seems to be in a prompt format, although it could not be split."""
    if _GENERATION_PROMPT.search(text[-80:]):
        cells.notes.append(
            f"Some prompts in {name!r} seem to be formatted already, and the chat template is "
            "applied to them again. Give their turns as a chat, or describe the format in "
            "`text_format`. If that is intended, set `text_format: plain`."
        )
