"""A call that a chat template renders must parse back to itself."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from openai.types.chat import ChatCompletionMessageFunctionToolCall

from megadistill.data.tokens import tool_parsers as formats
from megadistill.data.tokens.tool_parsers import ToolCall
from megadistill.inference.call_format import call_parser, shows_tools
from megadistill.inference.openai_format import openai_messages
from tests.helpers.chat_templates import KINDS, QWEN3, chat_tokenizer, make_chat_tokenizer

QWEN_CALL = r"""{{- '<tool_call>\n' ~ call.function | tojson ~ '\n</tool_call>' }}"""
XML_CALL = r"""
{{- '<tool_call>\n<function=' ~ call.function.name ~ '>\n' }}
{%- for key, value in call.function.arguments.items() %}
  {%- set is_nested = value is mapping or (value is sequence and value is not string) %}
  {{- '<parameter=' ~ key ~ '>\n' ~ (value | tojson if is_nested else value) ~ '\n</parameter>\n' }}
{%- endfor %}
{{- '</function>\n</tool_call>' }}"""
NAMED_CALL = (
    "{{- '[TOOL_CALLS]' ~ call.function.name ~ '[ARGS]' ~ call.function.arguments|tojson }}"
)
PHI_4_MINI = """
{%- for m in messages %}{{ '<|' ~ m.role ~ '|>' ~ m.content }}
{%- if m.tools %}{{ '<|tool|>' + m.tools + '<|/tool|>' }}{% endif %}{{ '<|end|>' }}{% endfor %}
{{- '<|assistant|>' if add_generation_prompt else eos_token }}"""
"""Reads the tools from a string in the system turn, and ignores `tools` and `tool_calls`."""


def with_call_template(call):
    tokenizer = make_chat_tokenizer("qwen3")
    tokenizer.chat_template = QWEN3.replace(QWEN_CALL, call)
    return tokenizer


def tool(name, **types):
    properties = {key: {"type": kind} for key, kind in types.items()}
    parameters = {"type": "object", "properties": properties}
    return {"type": "function", "function": {"name": name, "parameters": parameters}}


def turn(*calls):
    tool_calls = [
        {"id": f"abcdefgh{n}", "type": "function", "function": call.as_json()}
        for n, call in enumerate(calls)
    ]
    return {"role": "assistant", "content": "", "tool_calls": tool_calls}


def round_trip(tokenizer, parse, calls, tools):
    """Render the calls with transformers, and parse the tokens that follow the prompt."""
    question = [{"role": "user", "content": "when is high water?"}]
    options = {"tools": tools, "tokenize": False}
    prompt = tokenizer.apply_chat_template(question, add_generation_prompt=True, **options)
    whole = tokenizer.apply_chat_template([*question, turn(*calls)], **options)
    assert whole.startswith(prompt)
    prompt_ids = tokenizer.encode(prompt, add_special_tokens=False)
    answer_ids = tokenizer.encode(whole[len(prompt) :], add_special_tokens=False)
    return parse(prompt_ids, answer_ids, tools)


TEXTS = st.text('ab1 .,\n"\\{}[]é水', max_size=8)
SCALARS = st.none() | st.booleans() | st.integers(-9, 9) | st.sampled_from([0.5, 1e-7])
VALUES = st.recursive(
    SCALARS | TEXTS,
    lambda inner: st.lists(inner, max_size=2) | st.dictionaries(TEXTS, inner, max_size=2),
    max_leaves=3,
)


@pytest.mark.parametrize(
    ("family", "kind"),
    [
        *((family, kind) for family in ("qwen3", "llama3", "mistral") for kind in KINDS),
        ("qwen3_forced", "byte_level"),
        pytest.param(XML_CALL, None, id="xml"),
        pytest.param(NAMED_CALL, None, id="mistral_named"),
    ],
)
def test_a_call_that_the_template_renders_parses_back_to_itself(family, kind):
    tokenizer = chat_tokenizer(family, kind) if kind else with_call_template(family)
    parse = call_parser(tokenizer)
    arguments = st.fixed_dictionaries(
        {}, optional={"port": TEXTS, "days": SCALARS, "more": st.lists(VALUES, max_size=2)}
    )
    most = 1 if family == "llama3" else 2

    @settings(max_examples=12, derandomize=True, deadline=None, database=None)
    @given(st.lists(arguments, min_size=1, max_size=most))
    def check(all_arguments):
        calls = tuple(ToolCall("sea.tide", one) for one in all_arguments)
        parsed = round_trip(tokenizer, parse, calls, [tool("sea.tide", port="string")])
        assert list(map(str, parsed)) == list(map(str, calls))

    check()


TIDE = ToolCall("tide", {"port": "Oslo"})
JSON = '{"name": "tide", "arguments": {"port": "Oslo"}}'
HERMES = f"<tool_call>\n{JSON}\n</tool_call>"
XML = "<tool_call><function=tide><parameter=port>Oslo</parameter></function></tool_call>"
GEMMA = '<|tool_call>call:tide{port:<|"|>Oslo<|"|>}<tool_call|>'


@pytest.mark.parametrize(
    ("call_format", "text", "count"),
    [
        (formats.HERMES, f"{HERMES}<tool_call>{JSON}<|im_end|>", 2),
        (formats.QWEN_XML, f"<think>Maybe {XML}, or <function= twice: {XML} {XML}<|im_end|>", 2),
        (formats.QWEN_XML, f"<think>Maybe {XML}, but", 0),
        (formats.QWEN_XML, f"<think>Maybe {XML}</think>", 0),
        (formats.GEMMA, f"<|channel>thought {GEMMA}<|tool_response>", 1),
        (formats.GEMMA, f"<|channel>thought {GEMMA}<channel|>", 0),
        (formats.PYTHONIC, "<|python_tag|>[tide(port='Oslo')]<|eot_id|>", 1),
        (formats.HERMES, f"Let me look.\n{HERMES}\n{HERMES}<|im_end|>", 2),
        (formats.HERMES, f"<think>{HERMES}</think>{HERMES}", 1),
        (formats.HERMES, f"Well. <think>{HERMES}</think> No need.", 0),
        (formats.HERMES, f"<think>I would write {HERMES}", 0),
        (formats.QWEN3, f"<think>I will look. {HERMES}", 1),
        (formats.HERMES, JSON, 0),
        (formats.LLAMA, f"{JSON}; {JSON}<|eot_id|>", 2),
        (formats.LLAMA, f"<think>hm</think>\n{JSON}", 1),
        (formats.LLAMA, HERMES, 0),
        (formats.LLAMA, '{"name": "Ada", "age": 36}', 0),
        (formats.MISTRAL, f"[THINK][TOOL_CALLS][{JSON}][/THINK]No need.", 0),
        (formats.MISTRAL, '[TOOL_CALLS]tide[CALL_ID]abcdefghi[ARGS]{"port": "Oslo"}</s>', 1),
        (formats.PHI, f"<|tool_call|>[{JSON}, {JSON}]<|/tool_call|><|end|>", 2),
        (formats.PHI, f"functools[{JSON}]", 1),
        (formats.PHI, f"[{JSON}]<|end|>", 1),
        (
            formats.GLM,
            "<tool_call>tide\n<arg_key>port</arg_key>\n<arg_value>Oslo</arg_value>\n</tool_call>",
            1,
        ),
        (
            formats.HARMONY,
            "<|channel|>analysis<|message|>Use to=functions.tide.<|end|><|start|>assistant"
            '<|channel|>commentary to=functions.tide <|constrain|>json<|message|>{"port": "Oslo"}',
            1,
        ),
    ],
)
def test_only_calls_in_the_models_format_and_outside_its_thoughts_count(call_format, text, count):
    assert call_format.parse(text, ()) == (TIDE,) * count


@pytest.mark.parametrize(
    ("call_format", "text"),
    [
        (formats.HERMES, f"<tool_call>{JSON} and then"),
        (formats.HERMES, HERMES.replace("}}", "}}}")),
        (formats.MISTRAL, f"[TOOL_CALLS][{JSON}, 5]"),
        (formats.QWEN_XML, XML.replace("</parameter>", "") + XML),
        (formats.GLM, "<tool_call>tide<arg_key>port</arg_key><arg_value>Oslo</arg_value>"),
        (formats.OLMO, '<function_calls>tide("Oslo")</function_calls>'),
        (formats.OLMO, "<function_calls></function_calls>"),
        (formats.PYTHONIC, "[tide(port=input())]"),
        (formats.PYTHONIC, r"[tide(port='\x')]"),
        (formats.HERMES, HERMES.replace('"Oslo"', "NaN")),
        (formats.HERMES, HERMES.replace('"', "'")),
        (formats.HERMES, HERMES.replace("arguments", "parameters")),
        (formats.HERMES, "<tool_call>[]</tool_call>"),
        pytest.param(formats.HERMES, "<tool_call>" + "[" * 100_000, id="deep"),
        (formats.GRANITE, HERMES.replace('{"port": "Oslo"}', '"Oslo"')),
        (formats.GRANITE, HERMES.replace('{"port": "Oslo"}', '"[1]"')),
        (formats.LLAMA, JSON[:-1]),
        (formats.LLAMA, '<|python_tag|>tide.call(port="Oslo")'),
        (formats.QWEN_XML, "<tool_call><function=tide><parameter=port>Oslo</function></tool_call>"),
        (formats.QWEN_XML, HERMES),
    ],
)
def test_a_broken_call_is_malformed_rather_than_absent(call_format, text):
    assert [call.is_malformed for call in call_format.parse(text, ())] == [True]


@pytest.mark.parametrize(
    "text", ["[set() for _ in range(3)]", "[main()](main.md) runs it.", "[See Table 2 (n=3)]", "[]"]
)
def test_ordinary_text_in_brackets_is_no_call(text):
    assert formats.unparsed_calls(text) == ()


def test_a_python_call_may_have_names_and_strings_that_python_rejects():
    text = '[Sea API.get-route(from="a\nb", max-days=07, note="\\ud83c\\udf0a")]'
    call = ToolCall("Sea API.get-route", {"from": "a\nb", "max-days": 7, "note": "🌊"})
    assert formats.PYTHONIC.parse(text, ()) == (call,)


@pytest.mark.parametrize(("marker", "is_call"), [("<|start_of_role|>", True), ("", False)])
def test_only_granite_may_write_its_arguments_as_a_string(marker, is_call):
    """This is how vLLM's `granite4` and `hermes` parsers differ."""
    tokenizer = make_chat_tokenizer("qwen3")
    tokenizer.chat_template = marker + QWEN3
    text = HERMES.replace('{"port": "Oslo"}', r'"{\n  \"port\": \"Oslo\"\n}"')
    calls = call_parser(tokenizer)([], tokenizer.encode(text, add_special_tokens=False), ())
    assert calls == (TIDE if is_call else ToolCall("", text),)


def test_tags_inside_an_argument_are_text():
    call = ToolCall("say", {"text": "<think></tool_call><tool_call>"})
    assert formats.HERMES.parse(f"<tool_call>{call}</tool_call>" * 2, ()) == (call, call)


@pytest.mark.parametrize(
    ("declared", "text", "value"),
    [
        ("string", "7", "7"),
        ("str, optional", "true", "true"),
        ("int", "7", 7),
        (["string", "null"], "None", None),
        (["string", "null"], "7", "7"),
    ],
)
def test_an_xml_argument_has_the_type_that_its_tool_declares(declared, text, value):
    call = f"<tool_call><function=f><parameter=x>\n{text}\n</parameter></function></tool_call>"
    assert formats.QWEN_XML.parse(call, [tool("f", x=declared)]) == (ToolCall("f", {"x": value}),)


def test_an_unknown_format_is_an_error_unless_the_model_has_a_response_template():
    tokenizer = with_call_template(
        "{{- '<run ' ~ call.function.name ~ '>' ~ call.function.arguments | tojson ~ '</run>' }}"
    )
    with pytest.raises(ValueError, match="<run tide>"):
        call_parser(tokenizer)
    field = {
        "open_pattern": r"<run (?P<name>\w+)>",
        "close": "</run>",
        "content": "json",
        "repeats": True,
        "transform": {"function": {"name": "{name}", "arguments": "{content}"}},
    }
    tokenizer.response_template = {"start_anchor": "assistant\n", "fields": {"tool_calls": field}}
    assert round_trip(tokenizer, call_parser(tokenizer), [TIDE], [tool("tide")]) == (TIDE,)


def test_a_response_template_gives_arguments_their_declared_types():
    tokenizer = with_call_template(XML_CALL.replace("function=", "run="))
    field = {
        "open_pattern": r"<run=(?P<name>\w+)>",
        "close": "</function>",
        "content": "xml-inline",
        "content_args": {"tag_pattern": r"<parameter=(?P<key>\w+)>\n(?P<value>.*?)\n</parameter>"},
        "repeats": True,
        "transform": {"function": {"name": "{name}", "arguments": "{content}"}},
    }
    tokenizer.response_template = {"start_anchor": "assistant\n", "fields": {"tool_calls": field}}
    call = ToolCall("tide", {"port": "7", "days": 7})
    tools = [tool("tide", port="string", days="integer")]
    assert round_trip(tokenizer, call_parser(tokenizer), [call], tools) == (call,)


@pytest.mark.parametrize("family", ["gemma", "phi"])
def test_a_template_without_tools_is_recognized(family):
    assert not shows_tools(chat_tokenizer(family))
    with pytest.raises(ValueError, match="tool calls"):
        call_parser(chat_tokenizer(family))


def test_an_endpoint_gets_ids_that_link_each_result_to_its_call():
    calls = [{"type": "function", "function": {"name": n, "arguments": {"é": 1}}} for n in "fg"]
    asked = {"role": "assistant", "content": "", "tool_calls": calls, "weight": 0}
    results = [{"role": "tool", "name": name, "content": name} for name in "gf"]
    first, of_g, of_f, second, *_ = openai_messages([asked, *results] * 2)
    f, g = map(ChatCompletionMessageFunctionToolCall.model_validate, first["tool_calls"])
    assert first.keys() == {"role", "content", "tool_calls"}
    assert f.function.arguments == '{"é": 1}'
    assert of_g == {"role": "tool", "content": "g", "tool_call_id": g.id}
    assert of_f["tool_call_id"] == f.id
    assert len({f.id, g.id, *(call["id"] for call in second["tool_calls"])}) == 4
