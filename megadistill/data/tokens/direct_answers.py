"""Finds the answers without a thought, which `data.keep_thinking` trains with thinking off."""

import re
from dataclasses import dataclass, replace

from megadistill.config.rows import Message
from megadistill.data.tokens.channels import HEADER
from megadistill.data.tokens.template import EMPTY_THOUGHT
from megadistill.data.tokens.thoughts import (
    THOUGHT_BLOCK,
    has_plain_markers,
    split_thought,
    without_answer_tags,
)
from megadistill.types import ChatOptions

DIRECT = "is_direct"
"""The key in `answer_fields` that marks such an answer, if thinking is on for its prompt."""
CLOSING = re.compile(r"\s*(?:<(?:\w+:)?think>\s*)?</(?:\w+:)?think>\s*")
"""An empty thought, or the rest of one that the generation prompt opened."""
_BLOCK = re.compile(rf"\s*(?=(<[^>]*>|\[\w+\]|\S))(?:{THOUGHT_BLOCK})", re.DOTALL)


@dataclass(frozen=True, slots=True)
class Block:
    """A finished thought at the start of an answer's text."""

    marker: str
    """The tag that opens it."""
    thought: str
    answer: str


def leading_block(text: str) -> Block | None:
    """Return the thought with which a text starts, in the markers of any family of models."""
    match = _BLOCK.match(text)
    if match is None or (parts := split_thought(text)).is_unfinished:
        return None
    if HEADER.match(text.lstrip()):
        return Block(match[1], parts.thought or "", parts.answer)
    answer = text[match.end() :].lstrip()  # It may mention the markers of a thought.
    answer = answer if match[1] == "<think>" else without_answer_tags(answer.rstrip())
    return Block(match[1], split_thought(match[0]).thought or "", answer)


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
