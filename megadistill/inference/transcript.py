"""Formatting of conversations and tool calls as plain text, for judge models."""

import json
from collections.abc import Iterable, Sequence

from megadistill.config.rows import Message, Tool
from megadistill.data.tokens.tool_parsers import ToolCall
from megadistill.inference.requests import calls_of


def transcript(messages: Sequence[Message], tools: Sequence[Tool] = ()) -> str:
    """Format a conversation with its tools, calls and results, but without its reasoning.

    A single turn without tools is returned as it is.
    """
    if len(messages) == 1 and not tools:
        return turn_text(messages[0])
    parts = [f"{turn['role']}: {turn_text(turn)}" for turn in messages]
    if tools:
        parts.insert(0, f"tools: {json.dumps(list(tools), ensure_ascii=False)}")
    return "\n\n".join(parts)


def turn_text(turn: Message) -> str:
    """Format a turn's content and tool calls."""
    return with_calls(turn.get("content") or "", calls_of(turn))


def with_calls(text: str, calls: Iterable[ToolCall]) -> str:
    """Append one line per tool call to a turn's text."""
    lines = [f"Tool call: {call}" for call in calls]
    return "\n".join([text, *lines] if text else lines)
