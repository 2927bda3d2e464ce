"""Parsers of the tool calls in a model's text, one per family of chat templates.

The parsers are strict, because they decide whether a call counts as well-formed. Those of vLLM
return a malformed call as ordinary text, and transformers' `parse_response` needs a response
template, which few models have. It is used for the models that do (see `call_format`).
"""

import ast
import json
import re
import warnings
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, NoReturn, Self

from megadistill.config.rows import Tool
from megadistill.data.tokens.channels import RECIPIENT
from megadistill.data.tokens.thoughts import THOUGHT_BLOCK

LEADING_THOUGHTS = re.compile(rf"\A\s*(?:(?:{THOUGHT_BLOCK})\s*)*", re.DOTALL)
_BARE_CALL = r"""\A(?=\[?\s*\{)(?=.*?["']name["'])(?=.*?["'](?:parameters|arguments)["'])"""
"""The start of a reply that consists of calls in JSON, without a marker."""
_TURN_END = (
    r"(?:\s*+(?:<\|(?:im_end|end|endoftext|end_of_text|eo[mt](?:_id)?|observation|user)\|>"
    r"|<\|tool_response>|<turn\|>|<end_of_turn>|<eos>|</s>))*\s*\Z"
)
"""The end of a turn's text, with or without its stop token."""
_PYTHON_NAME = r"\w(?:[\w./ -]*\w)?"
"""The name of a tool or a parameter. It need not be valid in Python, like `from` or `get-time`."""
_PYTHON_LIST = (
    rf"\A(?:<\|python_tag\|>)?(?=\[\s*{_PYTHON_NAME}\(\s*(?:{_PYTHON_NAME}\s*=|\)))"
    rf"""(?![^"']*\)\s+for\s)(?=.*\)[\s,]*\]{_TURN_END})"""
)
"""The start of a reply that is a list of Python calls, and not a comprehension or a link."""
_PYTHON_STRING = r"""([rRuU]?)("{3}|'{3}|"|')((?:\\.|[^\\])*?)\2"""
_NUMBER = r"[-+]?(?:\d+(?:\.\d*)?|\.\d+)(?:[eE][-+]?\d+)?"
_GEMMA_STRING = r'<\|"\|>(.*?)<\|"\|>'
_PYTHON_CONSTANTS = {"True": True, "False": False, "None": None}
"""Python's spellings of JSON constants, which templates that use the `string` filter write."""
_JSON_TYPES = {
    bool: {"boolean"},
    int: {"integer", "number"},
    float: {"number"},
    list: {"array"},
    dict: {"object"},
    type(None): {"null"},
}


def _reject_constant(name: str) -> NoReturn:
    raise ValueError(f"{name} is not a JSON value")


STRICT_JSON = json.JSONDecoder(parse_constant=_reject_constant)
"""A decoder that rejects NaN and Infinity, which Python's accepts by default."""


@dataclass(frozen=True, slots=True)
class ToolCall:
    """A call of a tool, as a model wrote it."""

    name: str
    arguments: Mapping[str, Any] | str
    """The arguments by name, or the text that the model wrote if the call is malformed."""

    @classmethod
    def of(cls, name: str, arguments: Any) -> Self:
        """Create a call from arguments that are a mapping, a JSON string, or absent."""
        value = {} if arguments in (None, "") else arguments
        if isinstance(value, str):
            with suppress(ValueError, RecursionError):
                value = STRICT_JSON.decode(value)
        return cls(name, value if isinstance(value, Mapping) else str(arguments))

    @property
    def is_malformed(self) -> bool:
        return not self.name or isinstance(self.arguments, str)

    def as_json(self) -> dict[str, Any]:
        return {"name": self.name, "arguments": self.arguments}

    def __str__(self) -> str:
        text = json.dumps(self.as_json(), ensure_ascii=False)
        # A model can write the escape of a lone surrogate, which cannot be stored as UTF-8.
        return text.encode(errors="backslashreplace").decode()


@dataclass(slots=True)
class _Cursor:
    """A position in a model's text. Reading anything that is not there raises `ValueError`."""

    text: str
    position: int
    tools: Sequence[Tool]

    def accept(self, pattern: str) -> re.Match[str] | None:
        """Skip whitespace and `pattern`, if that is what follows."""
        match = re.compile(rf"\s*+(?:{pattern})", re.DOTALL).match(self.text, self.position)
        if match:
            self.position = match.end()
        return match

    def expect(self, pattern: str) -> re.Match[str]:
        if match := self.accept(pattern):
            return match
        raise ValueError(f"expected {pattern}")

    def close(self, tag: str) -> None:
        """Skip a closing tag. As in vLLM, the end of the turn may take its place."""
        self.expect(f"{tag}|{_TURN_END}")

    def json(self) -> Any:
        self.accept("")
        value, self.position = STRICT_JSON.raw_decode(self.text, self.position)
        return value


@dataclass(frozen=True, slots=True)
class CallFormat:
    """The way in which a family of models writes tool calls."""

    name: str
    opening: str
    """Regular expression for the start of a call, or of a list of calls."""
    read: Callable[[_Cursor], Iterator[ToolCall]]
    """Reader of what follows the opening."""
    ends_thought: bool = False
    """Whether calls at the end of a turn also end a thought that is still open, as in vLLM."""

    def parse(self, text: str, tools: Sequence[Tool]) -> tuple[ToolCall, ...]:
        """Return the calls outside the model's reasoning, up to the first malformed one.

        `text` must include special tokens, and the tag of a thought that the prompt opened.
        """
        cursor = _Cursor(LEADING_THOUGHTS.sub("", text), 0, tools)
        scanner = re.compile(f"(?P<thought>{THOUGHT_BLOCK})|{self.opening}", re.DOTALL)
        calls: list[ToolCall] = []
        while match := scanner.search(cursor.text, cursor.position):
            cursor.position = match.end()
            try:
                calls += () if match["thought"] else tuple(self.read(cursor))
            except ValueError, RecursionError:
                return (*calls, ToolCall("", cursor.text[match.start() :]))
        return tuple(calls) or _final_calls(self, text, tools)[1]

    def read_from(
        self, text: str, start: int, tools: Sequence[Tool]
    ) -> tuple[tuple[ToolCall, ...], str]:
        """Return the consecutive calls at `start` and the text after them. Raises `ValueError`."""
        cursor = _Cursor(text, start, tools)
        cursor.expect(self.opening)
        calls = list(self.read(cursor))
        while cursor.accept(self.opening):
            calls += self.read(cursor)
        return tuple(calls), text[cursor.position :]


def _final_calls(
    call_format: CallFormat, text: str, tools: Sequence[Tool]
) -> tuple[int, tuple[ToolCall, ...]]:
    """Return where the calls that end an open thought start, and those calls, if there are any."""
    cursor = _Cursor(text, 0, tools)
    opening = re.compile(call_format.opening)
    while call_format.ends_thought and (match := opening.search(text, cursor.position)):
        cursor.position = match.start()
        calls: list[ToolCall] = []
        with suppress(ValueError, RecursionError):
            while cursor.accept(call_format.opening):
                calls += call_format.read(cursor)
            cursor.expect(_TURN_END)
            return match.start(), tuple(calls)
        cursor.position = max(cursor.position, match.start() + 1)
    return len(text), ()


def _call(name: Any, arguments: Any) -> ToolCall:
    if not (name and isinstance(name, str) and isinstance(arguments, dict)):
        raise ValueError("expected a name and an object with the arguments")
    return ToolCall(name, arguments)


def _json_calls(
    cursor: _Cursor, keys: Sequence[str] = ("arguments",), *, may_quote: bool = False
) -> Iterator[ToolCall]:
    """Read an object with a name and arguments under one of `keys`, or a list of such objects.

    With `may_quote`, the arguments may also be a string that contains their JSON.
    """
    value = cursor.json()
    for call in value if value and isinstance(value, list) else [value]:
        if not isinstance(call, dict):
            raise ValueError("expected an object")
        arguments = next((call[key] for key in keys if key in call), None)
        if may_quote and isinstance(arguments, str):
            arguments = STRICT_JSON.decode(arguments)
        yield _call(call.get("name"), arguments)


def _hermes(cursor: _Cursor, *, may_quote: bool = False) -> Iterator[ToolCall]:
    yield from _json_calls(cursor, may_quote=may_quote)
    cursor.close("</tool_call>")


def _json_sequence(cursor: _Cursor) -> Iterator[ToolCall]:
    """Read JSON calls that are separated by whitespace, semicolons or commas."""
    while True:
        yield from _json_calls(cursor, ("parameters", "arguments"))
        if not cursor.accept(r"[;,]?\s*(?=\{)"):
            return


def _mistral(cursor: _Cursor) -> Iterator[ToolCall]:
    """Read a JSON list or, as newer models write, `name[ARGS]{...}` with an optional ID."""
    if named := cursor.accept(r"([^\s\[{]+)(?:\[CALL_ID\]\w*)?\[ARGS\]"):
        yield _call(named[1], cursor.json())
    else:
        yield from _json_calls(cursor)


def _nemotron(cursor: _Cursor) -> Iterator[ToolCall]:
    yield from _json_calls(cursor)
    cursor.close("</TOOLCALL>")


def _deepseek(cursor: _Cursor) -> Iterator[ToolCall]:
    """Read a list of calls. V3.1 omits the word `function` and the code fence of V3 and R1."""
    while True:
        cursor.expect(_deepseek_tag("call_begin"))
        if name := cursor.accept(rf"function{_deepseek_tag('sep')}([^\s{{]+)\s*```json"):
            arguments = cursor.json()
            cursor.expect("```")
        else:
            name = cursor.expect(rf"([^\s<]+){_deepseek_tag('sep')}")
            arguments = cursor.json()
        cursor.expect(_deepseek_tag("call_end"))
        yield _call(name[1], arguments)
        if cursor.accept(f"{_deepseek_tag('calls_end')}|{_TURN_END}"):
            return


def _deepseek_tag(name: str) -> str:
    return f"<\uff5ctool_{name}\uff5c>".replace("_", "\u2581")


def _atem(cursor: _Cursor) -> Iterator[ToolCall]:
    """Read the blocks of calls in a message of Muse Glimmer."""
    offered = [tool.get("function", tool).get("name") for tool in cursor.tools]
    cursor.expect("<atem:function_calls>")
    while True:
        name = cursor.expect(r'<atem:invoke name="([^"]+)">')[1]
        # The template lists the tool `f` as `f.*`, so the model may write `f.f`. vLLM accepts that.
        namespace, _, rest = name.partition(".")
        name = rest if namespace == rest and name not in offered else name
        parameter = r'<atem:parameter name="([^"]+)">(.*?)</atem:parameter>'
        arguments = _tagged_arguments(cursor, name, parameter)
        cursor.expect("</atem:invoke>")
        yield _call(name, arguments)
        if cursor.accept("</atem:function_calls>") and not cursor.accept("<atem:function_calls>"):
            return
        if cursor.accept(_TURN_END):
            return


def _harmony(cursor: _Cursor) -> Iterator[ToolCall]:
    name = cursor.expect(r"([^\s<]++)(?:<\|channel\|>|<\|constrain\|>|[\w ])*<\|message\|>")[1]
    yield _call(name, cursor.json())


def _gemma(cursor: _Cursor) -> Iterator[ToolCall]:
    name = cursor.expect(r"call:([^\s{<]+)")[1]
    arguments = _gemma_value(cursor)
    cursor.close(r"<tool_call\|>")
    yield _call(name, arguments)


def _gemma_value(cursor: _Cursor) -> Any:
    """Read Gemma 4's variant of JSON, which has bare keys and a special token for quotes."""
    if string := cursor.accept(_GEMMA_STRING):
        return string[1]
    if cursor.accept(r"\["):
        return [_gemma_value(cursor) for _ in _elements(cursor, r"\]")]
    if cursor.accept(r"\{"):
        return {_gemma_key(cursor): _gemma_value(cursor) for _ in _elements(cursor, r"\}")}
    return None if cursor.accept("None") else cursor.json()


def _gemma_key(cursor: _Cursor) -> str:
    key = cursor.accept(_GEMMA_STRING) or cursor.expect(r'([^:,{}<"]*[^:,{}<"\s])')
    cursor.expect(":")
    return key[1]


def _python_list(cursor: _Cursor) -> Iterator[ToolCall]:
    cursor.expect(r"\[(?!\s*\])")
    for _ in _elements(cursor, r"\]"):
        yield _python_call(cursor)


def _olmo(cursor: _Cursor) -> Iterator[ToolCall]:
    """Read Python calls that are separated by line breaks or commas."""
    yield _python_call(cursor)
    while not cursor.accept("</function_calls>"):
        cursor.accept(",")
        yield _python_call(cursor)


def _python_call(cursor: _Cursor) -> ToolCall:
    """Read a call whose arguments are literals with keywords. Nothing is evaluated."""
    name = cursor.expect(rf"({_PYTHON_NAME})\(")[1]
    keys = (cursor.expect(rf"({_PYTHON_NAME})\s*=")[1] for _ in _elements(cursor, r"\)"))
    return ToolCall(name, {key: _python_value(cursor) for key in keys})


def _python_value(cursor: _Cursor) -> Any:
    """Read a literal of Python or JSON, which models mix. A tuple becomes a list."""
    if string := cursor.accept(_PYTHON_STRING):
        return _python_string(*string.groups())
    if bracket := cursor.accept(r"(\[)|\("):
        items = [_python_value(cursor) for _ in _elements(cursor, r"\]" if bracket[1] else r"\)")]
        inside = cursor.text[bracket.end() : cursor.position - 1]
        is_sequence = bracket[1] or len(items) != 1 or inside.rstrip().endswith(",")
        return items if is_sequence else items[0]
    if cursor.accept(r"\{"):
        return {_python_key(cursor): _python_value(cursor) for _ in _elements(cursor, r"\}")}
    return _literal(cursor.expect(r"[\w.+-]+")[0].strip())


def _python_key(cursor: _Cursor) -> str:
    key = _python_value(cursor)
    cursor.expect(":")
    return str(key)


def _python_string(prefix: str, quote: str, body: str) -> str:
    if prefix.lower() == "r" or "\\" not in body:
        return body
    body = body.replace("\n", r"\n").replace("\r", r"\r")
    with suppress(ValueError):  # Templates write JSON, which can escape an emoji in two halves.
        return str(STRICT_JSON.decode(quote + body + quote))
    try:
        with warnings.catch_warnings(action="ignore"):  # Unknown escapes cause warnings.
            return str(ast.literal_eval(quote + body + quote))
    except SyntaxError:
        raise ValueError("expected a string") from None


def _literal(word: str) -> Any:
    """Convert JSON, or a number or constant in Python's spelling. Raises `ValueError`."""
    if re.fullmatch(_NUMBER, word):
        return int(word) if word.lstrip("+-").isdecimal() else float(word)
    return _PYTHON_CONSTANTS[word] if word in _PYTHON_CONSTANTS else STRICT_JSON.decode(word)


def _elements(cursor: _Cursor, end: str) -> Iterator[None]:
    """Stop before each element of a comma-separated list, for the caller to read it."""
    while not cursor.accept(end):
        yield
        cursor.expect(f",|(?={end})")


def _tagged(cursor: _Cursor, *, name: str, argument: str, end: str) -> Iterator[ToolCall]:
    """Read a call whose name and arguments are text between tags, given a pattern for each part."""
    function = cursor.expect(name)[1]
    arguments = _tagged_arguments(cursor, function, argument)
    cursor.expect(end)
    yield _call(function, arguments)


def _tagged_arguments(cursor: _Cursor, function: str, argument: str) -> dict[str, Any]:
    arguments = {}
    while match := cursor.accept(argument):
        arguments[match[1]] = _typed(match[2], _declared_types(cursor.tools, function, match[1]))
    return arguments


def _typed(text: str, types: set[str]) -> Any:
    """Convert an unquoted argument to the JSON value it spells, unless it is declared a string."""
    word = text.strip()
    is_numeric = bool(types & {"integer", "number"})
    if "boolean" in types and not is_numeric and word.lower() in ("true", "false", "1", "0"):
        return word.lower() in ("true", "1")
    try:
        # Only a declared number may be spelled like `007` or `+49`.
        value = _literal(word) if is_numeric or word.isalpha() else STRICT_JSON.decode(word)
    except ValueError:
        return text
    if isinstance(value, str) or ("string" in types and not types & _JSON_TYPES[type(value)]):
        return text
    return value


def _declared_types(tools: Sequence[Tool], function: str, parameter: str) -> set[str]:
    for tool in tools:
        definition = tool.get("function", tool)
        parameters = definition.get("parameters")
        if definition.get("name") == function and isinstance(parameters, Mapping):
            # Datasets such as xLAM list the parameters without a JSON Schema around them.
            properties = parameters.get("properties", parameters)
            return _types_of(properties.get(parameter) if isinstance(properties, Mapping) else None)
    return set()


def _types_of(schema: Any) -> set[str]:
    if not isinstance(schema, Mapping):
        return set()
    types = set(map(str, _listed(schema.get("type"))))
    if any(re.match(r"str\b", name) for name in types):
        types.add("string")
    if any(isinstance(value, str) for value in _listed(schema.get("enum"))):
        types.add("string")
    if schema.get("nullable"):
        types.add("null")
    choices = [*_listed(schema.get("anyOf")), *_listed(schema.get("oneOf"))]
    return types.union(*map(_types_of, choices))


def _listed(value: Any) -> Sequence[Any]:
    """Return a schema's list, or a list of the single value that stands in its place."""
    return value if isinstance(value, list | tuple) else [value]


HERMES = CallFormat("Hermes", "<tool_call>", _hermes)
QWEN3 = CallFormat("Qwen3", "<tool_call>", _hermes, ends_thought=True)
"""Hermes calls, as vLLM reads them together with its reasoning parser for Qwen3."""
GRANITE = CallFormat("Granite 4", "<tool_call>", partial(_hermes, may_quote=True))
"""Granite 4 sometimes quotes its arguments, which vLLM accepts from it but not as Hermes."""
QWEN_XML = CallFormat(
    "Qwen XML",
    "<tool_call>|(?=<function=)",  # As in vLLM, the outer tags are optional.
    partial(
        _tagged,
        name=r"<function=([^<>\n]+)>",
        # A value without its closing tag must not run on into the next call.
        argument=r"<parameter=([^>\n]+)>\n?((?:(?!</function>\s*</tool_call>).)*?)\n?"
        r"(?:</parameter>|(?=<parameter=))",
        end=r"</function>(?:\s*</tool_call>)?",
    ),
    ends_thought=True,
)
GLM = CallFormat(
    "GLM",
    "<tool_call>",
    partial(
        _tagged,
        name=r"([^\s<{]+)",
        argument=r"<arg_key>([^<]+)</arg_key>\s*<arg_value>(.*?)</arg_value>",
        end="</tool_call>",  # Nothing else shows that the arguments are complete.
    ),
    ends_thought=True,
)
MISTRAL = CallFormat("Mistral", r"\[TOOL_CALLS\]", _mistral, ends_thought=True)
LLAMA = CallFormat("Llama 3", rf"<\|python_tag\|>|{_BARE_CALL}", _json_sequence)
PHI = CallFormat("Phi-4-mini", rf"<\|tool_call\|>|functools(?=\[)|{_BARE_CALL}", _json_sequence)
HARMONY = CallFormat(
    "gpt-oss", r"(?:\A|(?<=assistant )|(?<=commentary )|(?<=analysis ))to=functions\.", _harmony
)
ATEM = CallFormat(
    "Muse Glimmer",
    rf"to=(?!(?:self|user)<){RECIPIENT}<\|message\|>|\A(?=<atem:function_calls>)",
    _atem,
)
"""A message to a tool, or what remains of it in a decoded reply."""
NEMOTRON = CallFormat("Nemotron Nano 2", "<TOOLCALL>", _nemotron)
DEEPSEEK = CallFormat("DeepSeek-V3", _deepseek_tag("calls_begin"), _deepseek)
GEMMA = CallFormat("Gemma 4", r"<\|tool_call>", _gemma, ends_thought=True)
OLMO = CallFormat("OLMo 3", "<function_calls>", _olmo)
PYTHONIC = CallFormat(
    "Python list", rf"<\|(?:python|tool_call)_start\|>|{_PYTHON_LIST}", _python_list
)
"""`[name(key=value), ...]`, alone or after the marker of Llama 4 or LFM2."""
FORMATS = (
    *(HERMES, QWEN_XML, GLM, MISTRAL, LLAMA, PHI, HARMONY, GEMMA, OLMO, PYTHONIC),
    *(ATEM, NEMOTRON, DEEPSEEK),
)


def before_calls(text: str) -> str:
    """Return the text before the first call, in any known format, that is not part of a thought."""
    answer = LEADING_THOUGHTS.sub("", text)
    openings = "|".join(call_format.opening for call_format in FORMATS)
    for match in re.finditer(f"(?P<thought>{THOUGHT_BLOCK})|{openings}", answer, re.DOTALL):
        if not match["thought"]:
            return text.removesuffix(answer[match.start() :])
    return text[: min(_final_calls(one, text, ())[0] for one in (QWEN3, *FORMATS))]


def unparsed_calls(text: str) -> tuple[ToolCall, ...]:
    """Return a malformed call if a server left one, in any known format, in a reply's text."""
    is_attempt = any(call_format.parse(text, ()) for call_format in FORMATS)
    return (ToolCall("", text),) if is_attempt else ()
