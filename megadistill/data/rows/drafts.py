"""The `Draft` type, which holds a row's conversation until it becomes a `Record`."""

from dataclasses import dataclass, field
from typing import Any

from megadistill.data.rows.chats import Turn
from megadistill.data.rows.rendered import Rendered


@dataclass(slots=True)
class Draft:
    """A row's conversation while it is being read."""

    name: str
    """The field that the prompt came from."""
    turns: list[Turn]
    is_question: bool = False
    """Whether the prompt is plain text, which is then the first turn."""
    options: dict[str, str] = field(default_factory=dict)
    is_open: bool = True
    """Whether turns after the last assistant turn are a prompt, rather than left over."""
    answer_name: str | None = None
    """The field that the answer came from, if it has its own."""
    num_context: int = 0
    """Number of leading turns that the format defines as context, which is not trained on."""
    is_bad: bool = False
    is_structured: bool = False
    """Whether the answer came from a list or an object."""
    call_text: str | None = None
    rendered: Rendered | None = None
    """The prompt's field after it was split, if it was already in a prompt format."""
    prefill: str = ""
    """The begun assistant turn that ends the prompt. It is not among the turns."""
    variables: dict[str, Any] = field(default_factory=dict)
    """The variables for the chat template that the prompt itself implies."""
    is_ground_truth: bool = False
    """Whether the answer came from a field with the result that responses are checked against."""
