"""Finds the answers without a thought, which `data.keep_thinking` trains with thinking off."""

import re
from dataclasses import replace

from megadistill.config.rows import Message
from megadistill.data.tokens.template import EMPTY_THOUGHT
from megadistill.data.tokens.thoughts import has_plain_markers, split_thought
from megadistill.types import ChatOptions

DIRECT = "is_direct"
"""The key in `answer_fields` that marks such an answer, if thinking is on for its prompt."""
CLOSING = re.compile(r"\s*</(?:\w+:)?think>\s*")
"""The rest of an empty thought that the generation prompt opened."""


def direct_text(answer: Message) -> str | None:
    """Return an answer's text without any empty thought, or None if it has a real thought."""
    text = answer["content"]
    has_thought = split_thought(text).is_thinking and not has_plain_markers(text)
    if (answer.get("reasoning_content") or "").strip() or has_thought:
        return None
    return EMPTY_THOUGHT.sub("", text)


def thinking_off(options: ChatOptions) -> ChatOptions:
    """Turn thinking off. Granite and DeepSeek call the switch `thinking`, and default to off."""
    variables = {**options.variables, "enable_thinking": False}
    if "thinking" in variables:
        variables["thinking"] = False
    return replace(options, variables=variables)
