"""Reads the tool calls in a text, in the notation of any supported model or common dataset."""

import re
from collections import Counter
from collections.abc import Hashable, Iterator, Sequence
from typing import TYPE_CHECKING, Any

from megadistill.config.rows import Tool
from megadistill.data.tokens.thoughts import (
    OPENING_TOKENS,
    THOUGHT,
    THOUGHT_END,
    open_thought,
    response_text,
    split_thought,
)
from megadistill.data.tokens.tool_parsers import FORMATS, GRANITE, PYTHONIC, STRICT_JSON, ToolCall
from megadistill.evaluate.answers.json_values import comparable, whole_json, whole_value
from megadistill.evaluate.answers.programs import code_blocks
from megadistill.inference.call_format import text_before_calls, verbatim

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

Calls = tuple[ToolCall, ...]

_NAME_KEYS = ("name", "tool", "tool_name", "function", "function_name", "api_name", "action")
_ARGUMENT_KEYS = ("arguments", "parameters", "args", "params", "tool_input", "action_input")
_CALL_KEYS = frozenset((*_NAME_KEYS, *_ARGUMENT_KEYS, "id", "type", "tool_call_id", "thought"))
_TAGGED = re.compile(
    r"<((?:function|tool)_?calls?)>(?P<tagged>.*?)(?=</?\1>|<\|endoftext\|>|\Z)"
    r"|^Tool call: (?P<line>\{[^\n]*)",
    re.DOTALL | re.IGNORECASE | re.MULTILINE,
)
_NAMED = re.compile(
    r"^Action: *(.+)\s+Action Input:\s*|<function=([^>\n]+)>\s*(?=\{)", re.MULTILINE
)
"""The start of a call in ReAct, and in Llama 3.1's format for custom tools."""
_QUOTED_ARGUMENTS = re.compile(r"""(?<="arguments": )'(\{.*\})'(?=\s*\}\Z)""", re.DOTALL)
"""Glaive puts the JSON of the arguments in single quotes."""
_PYTHON_CALL = re.compile(r"[\w.]+\(\s*\w+\s*=.*\)", re.DOTALL)


def read_calls(text: str, tools: Sequence[Tool] = ()) -> Calls:
    """Read a text's calls in the first notation in which all are well-formed.

    If there is none, the result has a malformed call, or is empty if the text attempts no call.
    """
    if not re.search(r"[<{(\[]|Action:", text):  # This saves time on prose.
        return ()
    if (value := whole_json(text)) is not None:
        return _from_json(value)
    return _best([*_model_readings(text, tools), *_dataset_readings(text)])


def are_valid(calls: Calls) -> bool:
    """Return whether there are calls, and all are well-formed."""
    return bool(calls) and not any(call.is_malformed for call in calls)


def reference_calls(text: str) -> Calls:
    """Read calls as `read_calls` does, or as the Python dictionaries that some datasets have."""
    if are_valid(calls := read_calls(text)):
        return calls
    parts = [_from_json(whole_value(part)) for part in _tagged_parts(text) or [text]]
    return tuple(call for part in parts for call in part) if all(parts) else calls


def answer_calls(answer: str, reference: str) -> Calls:
    """Read an answer's calls. A Python dictionary is malformed, unless the reference has one."""
    expected = reference_calls(reference)
    if expected != read_calls(reference):
        return reference_calls(answer)
    return read_calls(answer, list(map(_definition, expected)))


def counted(calls: Calls, *, case_sensitive: bool) -> Counter[Hashable]:
    """Convert calls so that neither their order nor that of their arguments matters."""
    return Counter((call.name, comparable(call.arguments, case_sensitive)) for call in calls)


def text_with_calls(
    tokenizer: PreTrainedTokenizerBase, prompt_ids: Sequence[int], response_ids: Sequence[int]
) -> str:
    """Decode a response as `response_text` does, but so that `read_calls` finds its calls.

    Those of gpt-oss, Gemma 4 and newer Mistral models cannot be read without their special tokens,
    and are rewritten in the Hermes format.
    """
    text = response_text(tokenizer, prompt_ids, response_ids)
    opening = verbatim(prompt_ids[-OPENING_TOKENS:], tokenizer)
    calls = _best(_model_readings(open_thought(opening, verbatim(response_ids, tokenizer)), ()))
    if not are_valid(calls) or calls == _best(_model_readings(text, ())):
        return text
    before = split_thought(text_before_calls(tokenizer, prompt_ids, response_ids))
    thought = "" if before.thought is None else f"{THOUGHT}{before.thought}{THOUGHT_END}"
    return thought + before.answer + "".join(f"<tool_call>{call}</tool_call>" for call in calls)


def _best(readings: Sequence[Calls]) -> Calls:
    return max(readings, key=lambda calls: (are_valid(calls), bool(calls)))


def _definition(call: ToolCall) -> Tool:
    """Declare a call's strings, which the XML formats write like numbers."""
    arguments = {} if isinstance(call.arguments, str) else call.arguments
    strings = {key: {"type": "string"} for key, one in arguments.items() if isinstance(one, str)}
    return {"name": call.name, "parameters": {"properties": strings}}


def _model_readings(text: str, tools: Sequence[Tool]) -> list[Calls]:
    return [call_format.parse(text, tools) for call_format in (*FORMATS, GRANITE)]


def _dataset_readings(text: str) -> Iterator[Calls]:
    parts = _tagged_parts(text)
    yield tuple(call for part in parts for call in _unmarked(part) or [ToolCall("", part)])
    yield tuple(map(_named_call, _NAMED.finditer(text)))
    yield _unmarked(text)
    blocks = [code for name, code in code_blocks(text) if name in ("", "json", "tool_code")]
    yield tuple(call for block in blocks for call in _unmarked(block.strip()))


def _tagged_parts(text: str) -> list[str]:
    return [(match["line"] or match["tagged"]).strip() for match in _TAGGED.finditer(text)]


def _unmarked(text: str) -> Calls:
    return _from_json(whole_json(_QUOTED_ARGUMENTS.sub(r"\1", text))) or _from_python(text)


def _named_call(start: re.Match[str]) -> ToolCall:
    rest = start.string[start.end() :]
    name = (start[1] or start[2]).strip()
    if not rest.startswith("{"):
        return ToolCall(name, {"input": rest.partition("\n")[0]})
    try:
        return ToolCall(name, STRICT_JSON.raw_decode(rest)[0])
    except ValueError, RecursionError:
        return ToolCall.of(name, whole_value(rest.partition("\n")[0]) or rest)


def _from_json(value: Any) -> Calls:
    """Read an object with a name and arguments, a list of them, or OpenAI's wrappers of either."""
    if isinstance(value, list):
        members = list(map(_from_json, value))
        return tuple(call for calls in members for call in calls) if all(members) else ()
    if not isinstance(value, dict):
        return ()
    for key in ("tool_calls", "function_call", "function"):
        if isinstance(value.get(key), dict | list):
            return _from_json(value[key])
    name = next((value[key] for key in _NAME_KEYS if key in value), None)
    arguments = [value[key] for key in _ARGUMENT_KEYS if key in value]
    if isinstance(name, str) and len(arguments) == 1 and _CALL_KEYS.issuperset(value):
        return (ToolCall.of(name, arguments[0]),)
    return ()


def _from_python(text: str) -> Calls:
    """Read `[f(a=1), g(b=2)]`, or such calls on lines of their own."""
    if _PYTHON_CALL.fullmatch(text):
        text = "[" + re.sub(r"\)\s*\n(?=[\w.]+\()", "), ", text) + "]"
    calls = PYTHONIC.parse(text, ())
    return calls if are_valid(calls) else ()
