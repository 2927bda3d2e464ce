"""Finds out from a local model's chat template how it is offered tools, and how it calls them."""

import re
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

from megadistill.config.rows import Message, Tool
from megadistill.data.images.token_ids import decode_around_images
from megadistill.data.records import Record, trainable_turns
from megadistill.data.tokens.system_tools import reads_system_tools, with_system_tools
from megadistill.data.tokens.targets import record_target
from megadistill.data.tokens.template import CALLS, RESULTS, TOOLS, render, template_of
from megadistill.data.tokens.thoughts import (
    OPENING_TOKENS,
    open_thought,
    reply_text,
    response_text,
    split_thought,
)
from megadistill.data.tokens.tokenizer import chat_options
from megadistill.data.tokens.tool_parsers import (
    FORMATS,
    GRANITE,
    HERMES,
    PHI,
    QWEN3,
    ToolCall,
    before_calls,
)
from megadistill.inference.requests import calls_of

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

CallParser = Callable[[Sequence[int], Sequence[int], Sequence[Tool]], tuple[ToolCall, ...]]
"""(the prompt's tokens, the generated tokens, the offered tools) -> the calls."""
_TextParser = Callable[[str, str, Sequence[Tool]], tuple[ToolCall, ...]]

_PROPERTIES = {
    "port": {"type": "string", "description": "."},
    "days": {"type": "integer", "description": "."},
}
_FUNCTION = {
    "name": "tide",
    "description": ".",
    "parameters": {"type": "object", "properties": _PROPERTIES, "required": ["port"]},
}
_CALL = ToolCall("tide", {"port": "Oslo", "days": 2})
_EXAMPLE = Record(
    id="example",
    prompt="?",
    tools=({"type": "function", "function": _FUNCTION},),
    answer="",
    answer_fields={"tool_calls": [{"type": "function", "function": _CALL.as_json()}]},
)


def call_parser(tokenizer: PreTrainedTokenizerBase) -> CallParser:
    """Return the parser that recovers a call that the model's own template rendered.

    A template that renders no calls gets the format that it asks for. Raises `ValueError` if there
    is no such parser.
    """
    if _is_phi(tokenizer):
        return partial(_parse_ids, tokenizer, partial(_parse_text, PHI.parse))
    if _only_asks_for_hermes(tokenizer):
        return partial(_parse_ids, tokenizer, partial(_parse_text, HERMES.parse))
    if CALLS in template_of(tokenizer).ignored:
        raise ValueError("its chat template does not render tool calls")
    prompt = record_target(_EXAMPLE, tokenizer, chat_options(_EXAMPLE))
    assert prompt.target is not None
    for parse_text in _candidates(tokenizer):
        parse = partial(_parse_ids, tokenizer, parse_text)
        if parse(prompt.token_ids, prompt.target.token_ids, _EXAMPLE.tools) == (_CALL,):
            return parse
    raise ValueError(
        f"its chat template writes a call as {verbatim(prompt.target.token_ids, tokenizer)!r}, "
        f"which is in none of the supported formats ({', '.join(f.name for f in FORMATS)})"
    )


def shows_tools(tokenizer: PreTrainedTokenizerBase) -> bool:
    """Return whether tool definitions reach the prompt, after `with_tools_in_turns`."""
    return TOOLS not in template_of(tokenizer).ignored or reads_system_tools(tokenizer)


def with_tools_in_turns(
    messages: Sequence[Message], tools: Sequence[Tool], tokenizer: PreTrainedTokenizerBase
) -> Sequence[Message]:
    """Adapt a conversation to Phi-4-mini's or SmolLM3's template. For others, it is unchanged.

    Both read calls only as text. Phi-4-mini's reads the tools from a string in the system turn.
    """
    if any(turn.get("tool_calls") for turn in messages) and _only_asks_for_hermes(tokenizer):
        return list(map(_with_hermes_calls, messages))
    if not reads_system_tools(tokenizer):
        return messages
    return with_system_tools(list(map(_with_phi_calls, messages)), tools)


def with_written_calls(record: Record, tokenizer: PreTrainedTokenizerBase) -> Record:
    """Write a record's tool calls into its turns' text if the chat template would omit them.

    The notation is the model's own if it has one, or else the row's, or else the Hermes format. If
    the template omits tool results too, the conversation ends before the first result.
    """
    has_calls = any(turn.get("tool_calls") for turn in record.conversation)
    if not (has_calls or record.tools) or CALLS not in template_of(tokenizer).ignored:
        return record
    if not shows_tools(tokenizer):
        record = record.with_call_text()
    adapted = with_tools_in_turns(record.conversation, record.tools, tokenizer)
    turns = list(map(_with_hermes_calls, adapted))
    if offered := turns[0].get("tools"):  # Rows cannot store this key of Phi's system turn.
        turns[0] = {"role": "system", "content": f"{turns[0]['content']}<|tool|>{offered}<|/tool|>"}
        record = replace(record, tools=())
    roles = [turn["role"] for turn in turns]
    if "tool" in roles[1:] and RESULTS in template_of(tokenizer).ignored:
        del turns[roles.index("tool", 1) :]
    written = replace(record, prompt=tuple(turns), options=None, answer=None, answer_fields={})
    if (last := len(turns) - 1) in trainable_turns(turns):
        return replace(written.at_turn(last), id=record.id)
    return written


def verbatim(token_ids: Sequence[int], tokenizer: PreTrainedTokenizerBase) -> str:
    """Decode tokens with their special tokens, which mark calls, and their exact spacing."""
    decode = partial(tokenizer.decode, clean_up_tokenization_spaces=False)
    return decode_around_images(lambda ids: str(decode(ids)), token_ids)


def text_before_calls(
    tokenizer: PreTrainedTokenizerBase, prompt_ids: Sequence[int], response_ids: Sequence[int]
) -> str:
    """Decode a response as `response_text` does, but only up to its first call."""
    opening = verbatim(prompt_ids[-OPENING_TOKENS:], tokenizer)
    written = open_thought(opening, verbatim(response_ids, tokenizer))
    return reply_text(tokenizer, "", before_calls(written))


def ends_in_thought(
    tokenizer: PreTrainedTokenizerBase, prompt_ids: Sequence[int], response_ids: Sequence[int]
) -> bool:
    """Return whether a thought is still open. If the response was truncated, a call is a draft."""
    return split_thought(response_text(tokenizer, prompt_ids, response_ids)).is_unfinished


def _with_hermes_calls(turn: Message) -> Message:
    if not (calls := calls_of(turn)):
        return turn
    parts = [turn["content"], *(f"<tool_call>\n{call}\n</tool_call>" for call in calls)]
    fields = {key: value for key, value in turn.items() if key != "tool_calls"}
    return fields | {"content": "\n".join(filter(None, parts))}


def _only_asks_for_hermes(tokenizer: PreTrainedTokenizerBase) -> bool:
    """Return whether the template describes Hermes calls but ignores `tool_calls`, as SmolLM3's."""
    if CALLS not in template_of(tokenizer).ignored:
        return False
    try:
        prompt = render(_EXAMPLE.messages, tokenizer, chat_options(_EXAMPLE))
    except ValueError:
        return False
    return re.search(r"""<tool_call>(?:\s|\\n)*\{+\s*["'](?:name|arguments)""", prompt) is not None


def _with_phi_calls(turn: Message) -> Message:
    if not (calls := calls_of(turn)):
        return turn
    text = f"<|tool_call|>[{', '.join(map(str, calls))}]<|/tool_call|>"
    fields = {key: value for key, value in turn.items() if key != "tool_calls"}
    return fields | {"content": turn["content"] + text}


def _is_phi(tokenizer: PreTrainedTokenizerBase) -> bool:
    """Return whether this is Phi-4-mini's template, or vLLM's replacement for it."""
    return reads_system_tools(tokenizer) or "functools[" in str(tokenizer.chat_template)


def _candidates(tokenizer: PreTrainedTokenizerBase) -> Iterator[_TextParser]:
    if "<|start_of_role|>" in str(tokenizer.chat_template):  # Its rendered calls look like Hermes.
        yield partial(_parse_text, GRANITE.parse)
    if all(marker in str(tokenizer.chat_template) for marker in ("<|im_start|>", "</think>")):
        yield partial(_parse_text, QWEN3.parse)
    yield from (partial(_parse_text, call_format.parse) for call_format in FORMATS)
    if getattr(tokenizer, "response_template", None):
        yield partial(_parse_response, tokenizer)


def _parse_ids(
    tokenizer: PreTrainedTokenizerBase,
    parse: _TextParser,
    prompt_ids: Sequence[int],
    answer_ids: Sequence[int],
    tools: Sequence[Tool],
) -> tuple[ToolCall, ...]:
    text = verbatim(answer_ids, tokenizer).removesuffix(tokenizer.eos_token or "")
    return parse(verbatim(prompt_ids, tokenizer), text, tools)


def _parse_text(
    parse: Callable[[str, Sequence[Tool]], tuple[ToolCall, ...]],
    prompt: str,
    text: str,
    tools: Sequence[Tool],
) -> tuple[ToolCall, ...]:
    return parse(open_thought(prompt, text), tools)


def _parse_response(
    tokenizer: PreTrainedTokenizerBase, prompt: str, text: str, tools: Sequence[Tool]
) -> tuple[ToolCall, ...]:
    """Parse with the response template that the model ships with."""
    try:
        return calls_of(tokenizer.parse_response(text, prefix=prompt, tools=list(map(dict, tools))))
    except ValueError, KeyError, TypeError:
        return (ToolCall("", text),)
