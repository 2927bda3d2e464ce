"""Finds the tool calls, results and definitions that a dataset has written into a turn's text."""

import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache
from typing import Any

from megadistill.config.rows import Tool
from megadistill.data.readers.literals import parsed
from megadistill.data.rows.tool_calls import read_calls, read_tools
from megadistill.data.tokens.channels import HEADER, channels_as_tags
from megadistill.data.tokens.thoughts import THOUGHT_BLOCK
from megadistill.data.tokens.tool_parsers import FORMATS, LEADING_THOUGHTS, ToolCall

TAG = r"<[^<>\s]+>|\[/?[A-Z_]+\]"
"""Regular expression for a tag of any family, such as `<tool_call>` or `[TOOL_CALLS]`."""

_DATASET_TAG = r"<(?i:(?:function|tool)[_-]?calls?)>|<function=(?P<name>[^<>\n]+)>(?=\s*\{)"
"""The start of a call in Glaive's and similar datasets, or in Llama 3.1's format for own tools."""
_DATASET_CALL = re.compile(
    rf"\s*(?:{_DATASET_TAG})(?P<body>.*?)(?:</(?i:function|tool)[\w-]*>|(?=<functioncall>|<tool_call>)|\Z)",
    re.DOTALL,
)
_QUOTED_ARGUMENTS = re.compile(r"""(?<="arguments": )'(\{.*\})'(?=\s*\}\Z)""", re.DOTALL)
"""Glaive puts the JSON of the arguments in single quotes."""
_OPENINGS = re.compile(
    rf"(?P<quoted>{THOUGHT_BLOCK}|```.*?```|`[^`\n]+`)|{_DATASET_TAG}|"
    + "|".join(call_format.opening for call_format in FORMATS),
    re.DOTALL,
)
_BEGUN_CALL = re.compile(rf"(?:{TAG})\s*(?:[{{\[]|<(?!/))")
_END_TAGS = re.compile(r"(?:\s|<(?=[^<>\s]*?(?:[|\uff5c/]|end|eo[st]))[^<>\s]+>|\[/[A-Z_]+\])*+")
"""Matches the closing tags and control tokens that may follow a call without being content."""
_RESULT_TAG = (
    r"[<\[][^\w\s]{0,2}(?i:tool|function)\W?_?(?i:response|result|output)[^<>\[\]\s]*[>\]]"
)
_TOOL_TAG = r"[<\[][^\w\s]{0,2}(?i:available_)?(?i:tool|function)[^<>\[\]\s]*[>\]]"
_TOOL_BLOCK = re.compile(
    r"<((?:tool|function)s?(?:_?(?:call|response|result)s?)?)>(?=[^<]*\n)(?:(?!<\1>).)*?</\1>"
    r"|```\w*\s*```",
    re.DOTALL,
)
"""An example of a call on lines of its own, or what remains around a list of tools."""
_SENTENCE = re.compile(r"\S[^\n]*?(?:(?<=[.!?])[ \t]+|(?<=[\u3002\uff01\uff1f])|\n|\Z)")
_ABOUT_NOTATION = re.compile(
    rf"""{_TOOL_TAG}|["']name["'].{{0,99}}["'](?:arguments|parameters)["']"""
    r"|^(?=.*\b(?i:json)\b).*\b(?i:(?:tool|function) calls?)\b"
)
_LITERAL_START = re.compile(r"""(?:\[\s*)?\{\s*["']""")
_LITERAL_PART = re.compile(r"""[\[\]{}]|"(?:\\.|[^"\\\n])*+"|'(?:\\.|[^'\\\n])*+'""")


@dataclass(frozen=True, slots=True)
class WrittenCalls:
    """A text, divided at the calls in it."""

    before: str
    written: str
    """The text from the start of the first call."""
    calls: tuple[ToolCall, ...] = ()
    """The calls, or none if they are malformed or other text follows one."""

    @property
    def marker(self) -> str:
        """The tag that starts the first call. It is empty for bare JSON or Python."""
        match = re.match(rf"<function=|{TAG}|to=", self.written)
        return match[0] if match else ""

    def is_written_like(self, call: str) -> bool:
        """Return whether the notation begins like that of a call that a template rendered."""
        start = "".join(self.written[:100].split())[: len(self.marker) + 1]
        pattern = re.sub(r"(?<=[>\]])\w\Z", r"\\w", re.escape(start))  # It begins the name.
        return re.search(pattern, "".join(call.split())) is not None


def find_calls(text: str, tools: Sequence[Tool]) -> WrittenCalls | None:
    """Find an answer's calls in any known notation. Thoughts and quoted code do not count."""
    if not any(start in text for start in "<[{"):  # This saves time on prose.
        return None
    answer = LEADING_THOUGHTS.sub("", text)
    for match in _OPENINGS.finditer(answer):
        if match["quoted"]:
            continue
        written = answer[match.start() :]
        before = text.removesuffix(written)
        readings = list(_readings(answer, match.start(), tools))
        for calls, rest in readings:
            if _END_TAGS.fullmatch(rest):
                before = channels_as_tags(before) if HEADER.match(before) else before
                return WrittenCalls(before.rstrip(), written, calls)
        if readings or _BEGUN_CALL.match(written):
            return WrittenCalls(before, written)
    return None


def _readings(
    text: str, start: int, tools: Sequence[Tool]
) -> Iterator[tuple[tuple[ToolCall, ...], str]]:
    """Yield the calls at `start`, and the text after them, in each notation that can read them."""
    for call_format in FORMATS:
        with suppress(ValueError, RecursionError):
            yield call_format.read_from(text, start, tools)
    calls: list[ToolCall] = []
    with suppress(ValueError):
        while match := _DATASET_CALL.match(text, start):
            body = match["body"].strip().removeprefix("\\n").removesuffix("\\n")
            value = parsed(_QUOTED_ARGUMENTS.sub(r"\1", body))
            value = {"name": match["name"], "arguments": value} if match["name"] else value
            calls += (ToolCall(**call["function"]) for call in read_calls(value, "content"))
            start = match.end()
        if calls:
            yield tuple(calls), text[start:]


def unwrapped_results(text: str, own_tags: tuple[str, str] | None) -> list[str] | None:
    """Return the results in a text that consists of results in tags, or None for any other text.

    `own_tags` are those that the chat template puts around a result.
    """
    opening, closing = (f"{re.escape(tag)}|" for tag in own_tags) if own_tags else ("", "")
    block = re.compile(
        rf"\s*(?:{opening}{_RESULT_TAG})+(.*?)(?:{closing}{_RESULT_TAG})+\s*", re.DOTALL
    )
    results = []
    position = 0
    while match := block.match(text, position):
        results.append(match[1].strip())
        position = match.end()
    return results if results and position == len(text) else None


@lru_cache(maxsize=256)  # The rows of a dataset often share their system prompt.
def split_definitions(text: str) -> tuple[str, tuple[Tool, ...]]:
    """Return a text without the tools that it defines in JSON or Python, and those tools."""
    kept: list[str] = []
    tools: list[Tool] = []
    position = 0
    for start, end in _literals(text):
        with suppress(ValueError):
            found = read_tools(text[start:end], "content")
            if all(_is_definition(tool["function"]) for tool in found):
                kept.append(text[position:start])
                tools += found
                position = end
    return "\n".join([*kept, text[position:]]), tuple(tools)


def _is_definition(function: dict[str, Any]) -> bool:
    parameters = function.get("parameters")
    return isinstance(parameters, dict) and (
        "description" in function or "properties" in parameters
    )


def _literals(text: str) -> Iterator[tuple[int, int]]:
    """Yield the start and end of each outermost object, or list of objects, in a text."""
    position = 0
    while start := _LITERAL_START.search(text, position):
        depth = 0
        for part in _LITERAL_PART.finditer(text, start.start()):
            depth += (part[0] in "[{") - (part[0] in "]}")
            position = part.end()
            if depth == 0:
                yield start.start(), position
                break


def without_notation(text: str, own_prompt: str) -> str:
    """Remove the sentences on how to write calls, and those in the template's `own_prompt`."""

    def keep(sentence: re.Match[str]) -> str:
        words = sentence[0].strip()
        is_repeated = " " in words and words in own_prompt
        return "" if is_repeated or _ABOUT_NOTATION.search(words) else sentence[0]

    kept = _SENTENCE.sub(keep, _TOOL_BLOCK.sub("\n", text))
    return re.sub(r"\n\s*\n", "\n\n", kept).strip()
