"""Our parsers find the same calls as vLLM's, so that a model scores the same when it is served."""

import json
from functools import cache

import pytest

from megadistill.data.records import Record
from megadistill.data.tokens import tool_parsers as formats
from megadistill.data.tokens.targets import record_target
from megadistill.data.tokens.thoughts import split_thought
from megadistill.data.tokens.tool_parsers import ToolCall
from megadistill.types import ChatOptions
from tests.helpers.chat_templates import make_chat_tokenizer
from tests.helpers.published_templates import DEEPSEEK, published_tokenizer
from tests.inference.test_tool_parsers import GEMMA, HERMES, JSON, XML, tool, turn

pytestmark = [pytest.mark.vllm, pytest.mark.integration]

FORMATS = {
    "hermes": formats.QWEN3,
    "granite4": formats.GRANITE,
    "qwen3_xml": formats.QWEN_XML,
    "glm45": formats.GLM,
    "mistral": formats.MISTRAL,
    "llama3_json": formats.LLAMA,
    "phi4_mini_json": formats.PHI,
    "gemma4": formats.GEMMA,
    "olmo3": formats.OLMO,
    "pythonic": formats.PYTHONIC,
    "llama4_pythonic": formats.PYTHONIC,
    "lfm2": formats.PYTHONIC,
    "glm47": formats.GLM,
    "muse_glimmer": formats.ATEM,
    "deepseek_v3": formats.DEEPSEEK,
    "deepseek_v31": formats.DEEPSEEK,
}
TOOLS = [tool("tide", port="string", days="integer", at="number", high="boolean", more="array")]
ARGUMENTS = [
    {},
    {"port": "Oslo", "days": -2, "at": 0.5, "high": False},
    {"port": "12"},
    {"port": 'a "b", c\'s \\ (d=1)\n{é水}'},
    {"more": ["a", {"b": ["c"]}, []]},  # vLLM turns Gemma's undeclared numbers into strings.
]
GLM = "<tool_call>tide\n<arg_key>port</arg_key>\n<arg_value>Oslo</arg_value>\n</tool_call>"
ATEM = (
    '<atem:function_calls><atem:invoke name="tide"><atem:parameter name="port">Oslo'
    "</atem:parameter></atem:invoke></atem:function_calls>"
)
NEXT = "<|eom|><|start|>assistant"
PYTHON = r"""tide(port='it\'s "\x41"', at=-.5, high=True, more=[(1, 2), {'a': None}, null,],)"""


@cache
def tokenizer_with_markers():
    tokenizer = make_chat_tokenizer("qwen3")
    tokenizer.add_tokens(list(published_tokenizer("gemma4").get_added_vocab()))
    tokenizer.add_tokens(["<|python_tag|>", "<|tool_call_start|>", "<|tool_call_end|>"])
    tokenizer.add_tokens(["[TOOL_CALLS]", *DEEPSEEK.words])
    return tokenizer


def served_calls(name, text, reasoning=None):
    """Parse a reply as a server with these `--tool-call-parser` and `--reasoning-parser` does."""
    from vllm.entrypoints.openai.chat_completion.protocol import ChatCompletionRequest
    from vllm.parser import ParserManager

    request = ChatCompletionRequest(messages=[], tools=TOOLS, tool_choice="auto")
    make_parser = ParserManager.get_parser(name, reasoning, enable_auto_tools=True)
    parser = make_parser(tokenizer_with_markers(), request.tools)
    _, _, calls = parser.parse(text, request, enable_auto_tools=True)
    return [ToolCall(call.name, json.loads(call.arguments)) for call in calls or ()]


def assert_agree(name, text, count, reasoning=None):
    ours = [call for call in FORMATS[name].parse(text, TOOLS) if not call.is_malformed]
    assert list(map(str, ours)) == list(map(str, served_calls(name, text, reasoning)))
    assert len(ours) == count


@pytest.mark.parametrize("arguments", ARGUMENTS)
@pytest.mark.parametrize(
    ("name", "family"),
    [
        ("hermes", "qwen3"),
        ("granite4", "qwen3"),
        ("qwen3_xml", "qwen3.5"),
        ("glm45", "glm4.5"),
        ("glm47", "glm4.7"),
        ("qwen3_xml", "nemotron3"),
        ("llama3_json", "llama3"),
        ("gemma4", "gemma4"),
        ("olmo3", "olmo3"),
    ],
)
def test_calls_that_a_published_template_renders_are_read_alike(name, family, arguments):
    render = published_tokenizer(family).apply_chat_template
    calls = [ToolCall("tide", arguments)] * (1 if family == "llama3" else 2)
    chat = [{"role": "user", "content": "?"}, turn(*calls)]
    prompt = render(chat[:1], add_generation_prompt=True, enable_thinking=False, tokenize=False)
    text = render(chat, enable_thinking=False, tokenize=False).removeprefix(prompt)
    assert_agree(name, text, len(calls))


@pytest.mark.parametrize(
    ("name", "family"),
    [
        ("muse_glimmer", "muse_glimmer"),
        ("deepseek_v3", "deepseek_v3"),
        ("deepseek_v31", "deepseek_v3.1"),
    ],
)
def test_calls_that_are_trained_on_are_read_alike(name, family):
    tokenizer = published_tokenizer(family)
    calls = [ToolCall("tide", arguments) for arguments in ARGUMENTS]
    fields = {"tool_calls": turn(*calls)["tool_calls"]}
    record = Record(id="", prompt="?", answer="", answer_fields=fields)
    text = tokenizer.decode(record_target(record, tokenizer, ChatOptions()).target.token_ids)
    assert FORMATS[name].parse(text, TOOLS) == tuple(calls)
    if name == "muse_glimmer":  # vLLM ignores the declared type, and reads this string as a number.
        text = text.replace(">12<", ">a<")
    assert_agree(name, text, len(calls))


@pytest.mark.parametrize(
    "text",
    [
        f" to=self<|message|>Dawn?{NEXT} to=user<|message|>At\nnoon.<|eot|>",
        " to=user<|message|>Write to=self there.",
        " to=self<|message|>Is it at dawn",
    ],
)
def test_muse_glimmers_thought_is_split_alike(text):
    from vllm.reasoning.muse_glimmer_reasoning_parser import MuseGlimmerReasoningParser

    parser = MuseGlimmerReasoningParser(published_tokenizer("muse_glimmer"))
    split = split_thought(text)
    assert (split.thought, split.answer or None) == parser.extract_reasoning(text, None)


@pytest.mark.parametrize(
    ("name", "text", "count"),
    [
        ("hermes", f"Let me look. {HERMES}<tool_call>{JSON}\n", 2),
        ("hermes", f"<tool_call>{JSON} Done.", 0),
        ("hermes", f"<tool_call>{JSON}</tool>", 0),
        ("hermes", f"<tool_call>{JSON[:-1]}", 0),
        ("hermes", HERMES.replace("}}", "}}}"), 0),
        ("hermes", HERMES.replace('"', "'"), 0),
        ("granite4", HERMES.replace('{"port": "Oslo"}', '"{}"'), 1),
        ("qwen3_xml", XML.removeprefix("<tool_call>"), 1),
        ("qwen3_xml", XML.removesuffix("</tool_call>") * 2, 2),
        ("qwen3_xml", XML.replace("Oslo", "Oslo\n<parameter=days>2"), 1),
        ("gemma4", GEMMA.removesuffix("<tool_call|>"), 1),
        ("gemma4", GEMMA.replace("}", ",}"), 1),
        ("mistral", f"[TOOL_CALLS][{JSON}, {JSON}]", 2),
        ("llama3_json", f"<|python_tag|>{JSON}; {JSON}", 2),
        ("llama3_json", '{"name": "Ada"}', 0),
        ("phi4_mini_json", f"functools[{JSON}, {JSON}]", 2),
        ("olmo3", f"Well. <function_calls>\n{PYTHON}\ntide(), tide()\n</function_calls>", 3),
        ("olmo3", "<function_calls>tide(days=1 + 1)</function_calls>", 0),
        ("olmo3", "<function_calls>tide()", 0),
        ("pythonic", f"[{PYTHON}, tide()]", 2),
        ("pythonic", "[tide(days=(-2), more=[(1, ), ()])]", 1),
        ("pythonic", "[tide(), tide(port=Oslo)]", 0),
        ("pythonic", "[tide()] is what I would call.", 0),
        ("llama4_pythonic", f"<|python_start|>[{PYTHON}]<|python_end|>", 1),
        ("lfm2", f"<|tool_call_start|>[{PYTHON}]<|tool_call_end|>One moment.", 1),
        ("muse_glimmer", f" to=self<|message|>{ATEM}{NEXT} to=user<|message|>{ATEM}<|eot|>", 0),
        ("muse_glimmer", f" to=self<|message|>I will look. to=tide<|message|>{ATEM}", 1),
        ("muse_glimmer", f" to=tide<|message|>{ATEM}{ATEM}{NEXT} to=tide<|message|>{ATEM}", 3),
        ("muse_glimmer", f" to=tide.tide<|message|>{ATEM.replace('tide', 'tide.tide')}", 1),
        ("muse_glimmer", f" to=tide<|message|>{ATEM.partition('</atem:invoke>')[0]}", 0),
        *((name, "High water is at noon.", 0) for name in FORMATS),
    ],
)
def test_irregular_calls_are_accepted_or_rejected_alike(name, text, count):
    assert_agree(name, text, count)


@pytest.mark.parametrize(
    ("name", "reasoning", "text"),
    [
        ("qwen3_xml", "qwen3", f"<think>I will look.{XML}"),
        ("glm45", "glm45", f"<think>I will look.{GLM}"),
        ("gemma4", "gemma4", f"<|channel>thought\nI will look.{GEMMA}"),
        ("hermes", "qwen3", f"<think>I will look.{HERMES}"),
    ],
)
def test_a_call_in_an_open_thought_is_read_alike(name, reasoning, text):
    assert_agree(name, text, 1, reasoning)


@pytest.mark.parametrize(
    "declared", ["string", "integer", "number", "boolean", "array", "object", ["string", "null"]]
)
def test_unquoted_arguments_get_the_same_values(declared):
    from vllm.tool_parsers.utils import coerce_to_schema_type

    for text in [
        "7",
        "007",
        "+3",
        "-2.5",
        "1",
        "true",
        "FALSE",
        "null",
        "NaN",
        "[1]",
        "{}",
        "a",
        "",
    ]:
        (call,) = formats.QWEN_XML.parse(XML.replace("Oslo", text), [tool("tide", port=declared)])
        assert repr(call.arguments["port"]) == repr(coerce_to_schema_type(text, declared))
