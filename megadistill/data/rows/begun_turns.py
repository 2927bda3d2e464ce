"""Tells an answer from a prefill, the begun assistant turn that ends a prompt.

The last assistant turn of `prompt` is a prefill if it ends with `<think>`, if the row has verl's
ground truth, or if the row has another reference and the turn breaks off without giving it. In a
NeMo Gym request, it always is one. The answer follows a prefill directly, without a space.
"""

import re
from collections.abc import Mapping
from typing import Any

from megadistill.data.rows import responses_api
from megadistill.data.rows.cells import Cells
from megadistill.data.rows.drafts import Draft
from megadistill.data.rows.ground_truths import VERL
from megadistill.data.rows.rendered import Rendered

_THOUGHT = "<think>"
_THOUGHT_END = "</think>"
_OPENINGS = (":", "\uff1a", ",", "{", "[", "(", "<answer>")


def take_prefill(draft: Draft, cells: Cells, reference: str | None) -> None:
    """Move a begun assistant turn out of a chat. `reference` is the field with the row's answer."""
    turn = draft.turns[-1] if len(draft.turns) > 1 else {}
    if turn.get("role") != "assistant" or "tool_calls" in turn or draft.answer_name:
        return
    text = _prefill_text(turn)
    if draft.name == responses_api.INPUT:
        is_begun = True
    elif draft.name != "prompt":
        is_begun = reference is not None and opens_thought(text)
    elif reference is None:
        is_begun = opens_thought(text)
    elif reference == VERL:
        is_begun = text != cells.peek(VERL)
    elif _breaks_off(text) or cells.for_rewards:
        is_begun = not _gives_answer(text, cells.peek(reference))
    else:  # slime also keeps the chats that it trains on in `prompt`.
        is_begun = False
        if "weight" not in turn and not _gives_answer(text, cells.peek(reference)):
            cells.notes.append(
                "The assistant turn that ends 'prompt' is not read as a prefill. If it is one, "
                f"move {reference!r} to {VERL!r}."
            )
    if is_begun:
        del draft.turns[-1]
        draft.is_open = True
        _set_prefill(draft, cells, text)


def take_rendered_prefill(draft: Draft, cells: Cells, rendered: Rendered) -> bool:
    """Make the last turn of a formatted prompt the prefill, or return False if it is not one."""
    is_begun = _ends_with_prefill(rendered, draft)
    if is_begun:
        _set_prefill(draft, cells, draft.turns[0]["content"][len(rendered.prompt) :])
    return is_begun


def is_in_thought(text: str) -> bool:
    """Return whether a text opens a thought and does not close it."""
    return _THOUGHT in text.rpartition(_THOUGHT_END)[2]


def opens_thought(text: str) -> bool:
    """Return whether a text ends with the opening of a thought, as no answer does."""
    return text.rstrip().endswith(_THOUGHT)


def _ends_with_prefill(rendered: Rendered, draft: Draft) -> bool:
    begun = rendered.answer
    if not begun or not rendered.is_open:
        return False
    if len(draft.turns) == 1:
        return opens_thought(begun) or (draft.name == "prompt" and is_in_thought(begun))
    answer = draft.turns[1]["content"]
    if _THOUGHT_END in answer:
        return False
    if draft.answer_name == VERL or opens_thought(begun):
        return begun != str(answer).strip()
    return draft.name == "prompt" and not _gives_answer(begun, answer)


def _breaks_off(text: str) -> bool:
    """Return whether a text visibly asks to be continued, as `Step 1:` does."""
    return not text.strip() or is_in_thought(text) or text.rstrip().endswith(_OPENINGS)


def _gives_answer(text: str, reference: Any) -> bool:
    """Return whether a turn is a worked answer, which has the reference in its last line."""
    if _breaks_off(text):
        return False
    last_line = text.strip().rpartition("\n")[2]
    result = str(reference).strip().rpartition("\n")[2]
    return re.search(rf"(?<!\w){re.escape(result)}(?!\w)", last_line) is not None


def _prefill_text(turn: Mapping[str, Any]) -> str:
    """Write a begun turn as the text that the model continues."""
    reasoning = turn.get("reasoning_content")
    if not reasoning:
        return str(turn["content"])
    rest = f"\n{_THOUGHT_END}\n\n{turn['content']}" if turn["content"] else ""
    return f"{_THOUGHT}\n{reasoning}{rest}"


def _set_prefill(draft: Draft, cells: Cells, text: str) -> None:
    draft.prefill = text
    if text:
        cells.notes.append(
            f"The assistant turn that ends {draft.name!r} is a prefill, which answers and rollouts "
            "continue. If it is the answer, put the chat in `messages`."
        )
