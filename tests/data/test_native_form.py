"""A chat that another template has partly rendered is trained like the same chat in fields."""

import json
import time

import pytest

from megadistill.config.data import DataConfig
from megadistill.config.notices import warn_once
from megadistill.data.examples import Settings, read_examples
from megadistill.data.records import Record
from megadistill.data.tokens.targets import answered_ids
from megadistill.data.tokens.template import template_of
from megadistill.data.tokens.written_calls import find_calls
from tests.data.test_targets import assistant, build, user
from tests.helpers.chat_templates import chat_tokenizer, make_chat_tokenizer
from tests.helpers.published_templates import published_template, published_tokenizer

PARAMETERS = {"type": "object", "properties": {"port": {"type": "string", "description": "Where"}}}
FUNCTION = {"name": "tide", "description": "Reads the sea level", "parameters": PARAMETERS}
TOOLS = [{"type": "function", "function": FUNCTION}]
JSON = '{"name": "tide", "arguments": {"port": "47"}}'
CALL = {"type": "function", "function": json.loads(JSON)}
HERMES = f"<tool_call>\n{JSON}\n</tool_call>"
GLAIVE = """<functioncall> {"name": "tide", "arguments": '{"port": "47"}'} <|endoftext|>"""
NOTATIONS = [
    HERMES,
    GLAIVE,
    "<tool_call>\n{'arguments': {'port': '47'}, 'name': 'tide'}\n</tool_call>",
    "<tool_call>\n<function=tide>\n<parameter=port>\n47\n</parameter>\n</function>\n</tool_call>",
    "<tool_call>tide<arg_key>port</arg_key><arg_value>47</arg_value></tool_call>",
    '<|python_tag|>{"name": "tide", "parameters": {"port": "47"}}<|eom_id|>',
    '{"name": "tide", "parameters": {"port": "47"}}',
    '<function=tide>{"port": "47"}</function>',
    f"[TOOL_CALLS] [{JSON}]</s>",
    '[TOOL_CALLS]tide[ARGS]{"port": "47"}',
    '[tide(port="47")]',
    '<|tool_call>call:tide{port:<|"|>47<|"|>}<tool_call|>',
    '<|channel|>commentary to=functions.tide <|constrain|>json<|message|>{"port": "47"}<|call|>',
]
HERMES_SYSTEM = (
    "You are a pilot. You are given functions within <tools> </tools> XML tags.\n<tools>\n{}\n"
    "</tools>\nUse this JSON schema for each tool call: {{'title': 'FunctionCall'}}\nWrite each "
    "call within <tool_call></tool_call> tags:\n<tool_call>\n{{tool_call}}\n</tool_call>\n"
)
MODELS = ["qwen3", "qwen3.5", "llama3", "gemma4", "glm4.7", "gpt_oss"]


def system(text):
    return {"role": "system", "content": text}


def result(text):
    return {"role": "tool", "content": text}


def row(call=None, reply=None, prompt="You are a pilot.", tools=TOOLS):
    call = assistant(call) if isinstance(call, str) else call or assistant("", tool_calls=[CALL])
    turns = [system(prompt), user("Tide?"), call, reply or result("7 m"), assistant("High.")]
    return {"messages": turns, "tools": tools}


def trained(chat, model, **options):
    tokenizer = published_tokenizer(model) if isinstance(model, str) else model
    pairs = (answered_ids(one, tokenizer) for one in build([chat], tokenizer, **options).train)
    return [(tokenizer.decode(prompt.token_ids), tokenizer.decode(ids)) for prompt, ids in pairs]


def whole(chat, model):
    return "".join(trained(chat, model)[-1])


@pytest.mark.parametrize("model", MODELS)
def test_calls_in_any_notation_are_trained_in_that_of_the_template(model):
    expected = trained(row(), model)
    for text in NOTATIONS:
        assert trained(row(text), model) == expected, text
        last = {"messages": row(text)["messages"][:3], "tools": TOOLS}
        assert trained(last, model) == trained(last | {"messages": row()["messages"][:3]}, model)
        assert trained(row(assistant(text, tool_calls=[CALL])), model) == expected, text


@pytest.mark.parametrize("use", ["sft", "raft", "prompts"])
@pytest.mark.parametrize("model", MODELS)
def test_a_hermes_row_is_rendered_as_transformers_renders_its_fields(model, use, caplog):
    warn_once.cache_clear()
    tokenizer = published_tokenizer(model)
    reply = result("<tool_response>\n7 m\n</tool_response>")
    chat = row(HERMES, reply, HERMES_SYSTEM.format(json.dumps(TOOLS)))
    (prompt,) = build([chat], tokenizer, use=use, turns="last", enable_thinking=False).train
    expected = tokenizer.apply_chat_template(
        row()["messages"][:-1],
        tools=TOOLS,
        add_generation_prompt=True,
        enable_thinking=False,
        tokenize=False,
    )
    assert tokenizer.decode(prompt.token_ids).startswith(expected)
    assert "ignore: [tools]" in caplog.text


@pytest.mark.parametrize(
    "listing",
    [
        HERMES_SYSTEM.format(TOOLS),
        f"You are a pilot.\n{json.dumps(FUNCTION, indent=4)}\n",
        f"You are a pilot.\n```json\n{json.dumps(TOOLS)}\n```",
        f"You are a pilot.[AVAILABLE_TOOLS] {json.dumps(TOOLS)}[/AVAILABLE_TOOLS]".replace(
            ".[", ". ["
        ),
        "You are a pilot. Write each call as JSON in <tool_call> tags.",
    ],
    ids=["python", "glaive", "fenced", "mistral", "only the notation"],
)
def test_the_system_prompt_keeps_all_but_the_tools_and_their_notation(listing):
    assert trained(row(HERMES, prompt=listing), "qwen3.5") == trained(row(), "qwen3.5")


@pytest.mark.parametrize(
    "prompt", ["<tool_policy>\n{}\n</tool_policy>", "{}\u5de5\u5177\u5728<tools>\u4e2d\u3002"]
)
def test_the_rules_beside_a_list_of_tools_are_kept(prompt):
    rule = "\u4e0d\u8981\u8c08\u4ef7\u683c\u3002"
    chat = row(prompt=f"{prompt.format(rule)}\n{json.dumps(TOOLS)}")
    assert trained(chat, "qwen3") == trained(row(prompt=rule), "qwen3")


@pytest.mark.parametrize(
    "reply",
    [
        result("[TOOL_RESULTS] 7 m[/TOOL_RESULTS]"),
        result("<function_response>7 m</function_response>"),
        result("<|tool_response>7 m<tool_response|>"),
        user("<tool_response>\n7 m\n</tool_response>"),
    ],
)
def test_a_result_gets_only_the_tags_of_the_template(reply):
    assert trained(row(reply=reply), "qwen3.5") == trained(row(), "qwen3.5")


def test_a_call_in_both_places_is_trained_once_in_a_row_without_tools():
    chat = [user("Tide?"), assistant(HERMES, tool_calls=[CALL])]
    assert whole(chat, "qwen3").count("<tool_call>") == 1


def test_parallel_calls_keep_their_text_and_their_results():
    replies = [result("7 m"), result("8 m")]
    both = result("\n".join(f"<tool_response>{one['content']}</tool_response>" for one in replies))
    expected = row(assistant("<think>\nHm.\n</think>\n\nI will look.", tool_calls=[CALL, CALL]))
    expected["messages"][3:4] = replies
    chat = row(f"<think>\nHm.\n</think>\n\nI will look.\n{HERMES}\n{HERMES}", both)
    assert trained(chat, "qwen3.5") == trained(expected, "qwen3.5")


def test_without_a_tools_field_the_calls_keep_the_notation_that_the_row_asks_for():
    prompt = HERMES_SYSTEM.format(json.dumps(TOOLS))
    chat = row(HERMES, result("<tool_response>7 m</tool_response>"), prompt, tools=[])
    text = whole(chat, "qwen3.5")
    assert prompt.strip() in text
    assert HERMES in text
    assert text.count("<tool_response>") == 1
    with pytest.raises(ValueError, match=r"rows.*leaves out a tool result.*`tools`"):
        trained(chat, "gemma4")
    prompt = f"Use this if required -\n{json.dumps(FUNCTION)}"
    expected = trained(row(prompt=prompt, tools=[]), "qwen3.5")
    assert trained(row(GLAIVE, prompt=prompt, tools=[]), "qwen3.5") == expected


def test_a_template_without_tools_trains_a_row_that_has_them_in_its_text_as_written():
    reply = result("<tool_response>7 m</tool_response>")
    chat = row(HERMES, reply, HERMES_SYSTEM.format(json.dumps(TOOLS)))
    tokenizer = chat_tokenizer("phi")
    text = "".join(trained(chat, tokenizer, turns=None)[-1])
    assert all(turn["content"].strip() in text for turn in chat["messages"])


@pytest.mark.parametrize(
    ("chat", "message"),
    [
        (row(HERMES.replace("}}", "}")), "data.unusable"),
        (row(f"{HERMES} It is high."), "text follows"),
        (row(f"{HERMES} [DONE]"), "text follows"),
        (row('Action: tide\nAction Input: {"port": "47"}'), r"Action: tide.*ignore: \[tools\]"),
        (row(assistant(HERMES.replace("47", "48"), tool_calls=[CALL])), "48.*`tool_calls`"),
        (row(prompt="tide(port): Reads the sea level"), r"system turn.*ignore: \[tools\]"),
        ([user("?"), assistant("<think>a</think>b", reasoning_content="c")], "reasoning_content"),
        ([user("?"), assistant("<think>It never ends")], "<think>.*adds again"),
    ],
)
def test_what_cannot_be_converted_stops_the_run_unless_it_may_be_skipped(chat, message):
    tokenizer = published_tokenizer("qwen3")
    with pytest.raises(ValueError, match=f"(?s)data.pools.own: record 'rows.*{message}"):
        build([chat], tokenizer)
    assert build([chat, row()], tokenizer, unusable=1).num_unusable == 1


@pytest.mark.parametrize(
    "text",
    [
        "Calls go in <tool_call> tags, and results in <tool_response></tool_response>.",
        f"Like this:\n```\n{HERMES}\n```\nThat is all.",
        '{"name": "Hull", "parameters": {"depth": 7}}',
        f"[{JSON}]",
        "A turn ends with `<|im_end|>`",
        "It is <s>low</s>",
        "<b>High</b>",
    ],
)
def test_an_answer_that_only_mentions_markup_is_trained_as_written(text):
    prompt = "Use tide to look up a port. Think before each <tool_call>."
    chat = {"messages": [system(prompt), user("?"), assistant(text)], "tools": TOOLS}
    ((before, answer),) = trained(chat, "qwen3")
    assert prompt in before
    assert answer == f"{text}<|im_end|>"


@pytest.mark.parametrize("text", ['{"name": "Hull", "parameters": {"depth": 7}}', "[Point(x=1)]"])
def test_a_structured_answer_after_a_result_does_not_become_a_call(text):
    chat = {"messages": [*row()["messages"][:-1], assistant(text)], "tools": TOOLS}
    assert trained(chat, "qwen3")[-1][1].endswith(f"{text}<|im_end|>")


@pytest.mark.parametrize("text", ["<tool_call> a ", "<function="])
def test_an_answer_that_repeats_a_tag_is_searched_in_linear_time(text):
    start = time.process_time()
    assert find_calls(text * 5000, TOOLS) is None
    assert time.process_time() - start < 5


def test_a_truncated_call_that_the_model_wrote_itself_is_kept():
    chat = {"messages": [user("?"), assistant(HERMES[:30])], "tools": TOOLS}
    assert trained(chat, "qwen3")[0][1] == f"{HERMES[:30]}<|im_end|>"
    with pytest.raises(ValueError, match=r"data\.unusable"):
        trained(chat, "qwen3.5")


@pytest.mark.parametrize("model", ["qwen3", "qwen3.5", "gemma4", "glm4.7", "gpt_oss"])
def test_a_thought_is_trained_once_in_the_markers_of_the_model(model):
    def chat(text, **fields):
        return trained([user("?"), assistant(text, **fields)], model, enable_thinking=True)

    expected = chat("Noon.", reasoning_content="The moon.")
    for opening in ("<think>\nThe moon.\n</think>\n\n", "The moon.</think>", "<think></think>"):
        assert chat(f"{opening}Noon.", reasoning_content="The moon.") == expected
    assert chat("[THINK]The moon.[/THINK]Noon.") == expected
    assert chat("<think>The moon.</think>Noon.") == expected


def test_an_answer_may_mention_markers_after_another_familys_thought():
    text = "Write `<think>` or `[THINK]` first. Then go on."
    expected = trained([user("?"), assistant(text, reasoning_content="Hm.")], "qwen3")
    for written in (
        f"[THINK]Hm.[/THINK]{text}",
        f"<|begin_of_thought|>Hm.<|end_of_thought|><|begin_of_solution|>{text}<|end_of_solution|>",
    ):
        assert trained([user("?"), assistant(written)], "qwen3") == expected


def test_markers_that_the_question_asks_for_are_kept_after_a_system_prompt():
    text = "[THINK]Hm.[/THINK]Noon."
    assert text in whole([system("Be kind."), user("Use [THINK]."), assistant(text)], "qwen3")


def test_a_template_that_reads_only_the_field_adds_no_second_thought():
    tokenizer = make_chat_tokenizer("qwen3")
    tokenizer.chat_template = published_template("laguna_v3")
    chat = [user("?"), assistant("<think>The moon.</think>Noon.")]
    ((prompt, answer),) = trained(chat, tokenizer, enable_thinking=True)
    assert prompt.endswith("<think>")
    assert answer.startswith("The moon.</think>Noon.")


@pytest.mark.parametrize("end", ["<|im_end|>\n", " <|endoftext|>", "</s>", "<|eot_id|>"])
def test_a_token_that_ends_the_turns_is_removed(end):
    expected = trained([user("Tide?"), assistant("High.")], "qwen3")
    assert trained([user(f"Tide?{end}"), assistant(f"High.{end}")], "qwen3") == expected
    about = trained([user(f"Does {end} end it?"), assistant(f"Yes, {end.strip()}")], "qwen3")
    assert about[0][1] == f"Yes, {end.strip()}<|im_end|>"


@pytest.mark.parametrize(
    "call",
    [
        {"role": "tool_call", "name": "tide", "arguments": {"port": "47"}},
        {"role": "function_call", "name": "tide", "parameters": '{"port": "47"}', "content": ""},
        {"role": "tool_call", "name": "tide", "content": '{"port": "47"}'},
        {"role": "tool_call", "name": "tide", "content": JSON},
        {"role": "tool_call", **CALL},
        {"role": "tool_call", "tool_calls": [CALL]},
        {"role": "assistant", "name": "tide", "arguments": {"port": "47"}},
    ],
)
def test_a_call_and_its_result_may_stand_beside_their_roles(call, caplog):
    chat = row(call, {"role": "tool", "output": "7 m"})
    assert trained(chat, "qwen3") == trained(row(), "qwen3")
    assert not caplog.text


def test_a_reference_and_the_rows_of_work_that_has_begun_stay_as_they_are():
    record = Record(id="a", prompt="?", answer=HERMES, tools=tuple(TOOLS))
    template = template_of(published_tokenizer("qwen3.5"))
    data = DataConfig(pools={})
    for config, limit in ((data, None), (data.as_lenient(), 10_000)):
        settings = Settings(data=config, turns=None, needs_answers=bool(limit), max_answered=limit)
        (outcome,) = read_examples([record], template, settings)
        assert outcome.examples[0].record == record
