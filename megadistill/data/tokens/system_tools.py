"""Offers tools to Phi-4-mini's chat template, which reads them from a string in the system turn."""

import json
import re
from collections.abc import Sequence
from typing import TYPE_CHECKING

from megadistill.config.rows import Message, Tool
from megadistill.data.tokens.controls import UnreadableTextError
from megadistill.data.tokens.template import render

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

PHI_SYSTEM = "You are a helpful assistant with some tools."
"""The system prompt that Phi-4-mini's model card uses with tools."""


def reads_system_tools(tokenizer: PreTrainedTokenizerBase) -> bool:
    """Return whether the template renders the `tools` field of a system turn."""
    if "<|tool|>" not in str(tokenizer.chat_template):
        return False
    chat = [{"role": "system", "content": ".", "tools": "[]"}, {"role": "user", "content": "?"}]
    try:
        return re.search(r"<\|tool\|>\s*\[\]", render(chat, tokenizer)) is not None
    except UnreadableTextError:
        return False


def with_system_tools(messages: Sequence[Message], tools: Sequence[Tool]) -> list[Message]:
    """Put any tools in the system turn, which is added if there is none."""
    turns = list(messages)
    if tools:
        system = {"role": "system", "content": PHI_SYSTEM}
        if turns[0]["role"] == "system":
            system = dict(turns.pop(0))
        functions = [tool.get("function", tool) for tool in tools]
        turns.insert(0, system | {"tools": json.dumps(functions, ensure_ascii=False)})
    return turns
