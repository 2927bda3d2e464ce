"""Published templates with channels, without an end of turn, or with a forced thought all work."""

import datetime
import json
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import patch

import pytest
from transformers import PreTrainedTokenizerFast

from megadistill.data.tokens.channels import check_readable
from megadistill.data.tokens.prefills import with_prefill
from megadistill.data.tokens.teacher_view import TeacherViews
from megadistill.data.tokens.thoughts import (
    may_think,
    needs_tokenizer,
    response_text,
    split_thought,
)
from megadistill.data.tokens.tokenizer import answer_end, generation_ids, prefill_ids
from megadistill.data.tokens.tokenizer_files import reply_channels, stop_ids
from megadistill.data.tokens.tool_parsers import ToolCall
from megadistill.inference.environments.trajectory import TurnFormat
from megadistill.types import ChatOptions, Prompt
from tests.data.test_targets import assistant, build, trained_texts, user
from tests.helpers.chat_templates import make_chat_tokenizer
from tests.helpers.published_templates import ALL_FAMILIES, published_tokenizer
from tests.inference.environments.test_trajectory import TOOLS, encode, joint_after, start

CHANNELS = ["gpt_oss", "muse_glimmer"]
TIDE = ToolCall("tide", {"port": "Oslo"})
CALL = {"type": "function", "function": TIDE.as_json()}
RESULT = {"role": "tool", "name": "tide", "content": "noon"}
QUESTION = [user("When?")]
DAY = datetime.date(2020, 2, 3)


def rendered_on_the_day(chat, tokenizer):
    clock = SimpleNamespace(now=lambda: DAY)
    with patch("transformers.utils.chat_template_utils.datetime", clock):
        return tokenizer.apply_chat_template(chat, tokenize=False)


@pytest.fixture
def saved(tmp_path):
    """Save a tokenizer with the stop tokens of its published generation config, and load it."""

    def save(name):
        family = ALL_FAMILIES[name]
        tokenizer = published_tokenizer(name)
        tokenizer.save_pretrained(tmp_path / name)
        ends = tokenizer.convert_tokens_to_ids([family.answer_end, family.call_end])
        settings = {"eos_token_id": [tokenizer.eos_token_id, *ends]}
        (tmp_path / name / "generation_config.json").write_text(json.dumps(settings))
        return PreTrainedTokenizerFast.from_pretrained(tmp_path / name)

    return save


@pytest.mark.parametrize("name", [*CHANNELS, "glm4.7", "nemotron3", "gemma4_31b"])
def test_each_trained_turn_stops_only_at_its_end_and_is_read_back(name, saved, tmp_path):
    tokenizer = saved(name)
    family = ALL_FAMILIES[name]
    stops = stop_ids(tmp_path / name)
    chat = [
        *QUESTION,
        assistant("", reasoning_content="Look.", tool_calls=[CALL]),
        RESULT,
        assistant("At noon.", reasoning_content="Read it."),
        user("Sure?"),
        assistant("Yes.", reasoning_content="Again."),
    ]
    pool = build([{"messages": chat, "tools": TOOLS}], tokenizer, use="raft", enable_thinking=True)
    texts = trained_texts(pool, tokenizer)
    turn_format = TurnFormat(tokenizer, stops)
    turns = []
    for prompt, (text,) in zip(pool.train, texts, strict=True):
        ids = encode(tokenizer, text)
        assert [i for i in ids if i in turn_format.stop_ids] == ids[-1:]
        turn = turn_format.parse(prompt.token_ids, ids, TOOLS)
        turns.append((turn.thought, turn.text, turn.calls, tokenizer.decode(ids[-1:])))
    assert turns == [
        ("Look.", "", (TIDE,), family.call_end),
        ("Read it.", "At noon.", (), family.answer_end),
        ("Again.", "Yes.", (), family.answer_end),
    ]
    assert {*turn_format.stop_ids} == stops
    assert tokenizer.decode(answer_end(tokenizer)) == family.answer_end


def test_a_header_ends_a_turn_only_if_the_model_stops_at_it(saved):
    chat = [*QUESTION, assistant("Noon."), user("Sure?"), assistant("Yes.")]
    for tokenizer, expected in [
        (saved("glm4.7"), [["Noon.<|user|>", "Yes.<|user|>"]]),
        (published_tokenizer("glm4.7"), [["Noon.<|endoftext|>"], ["Yes.<|endoftext|>"]]),
    ]:
        assert trained_texts(build([chat], tokenizer, enable_thinking=False), tokenizer) == expected


@pytest.mark.parametrize("name", CHANNELS)
def test_a_thought_in_an_answers_text_is_trained_in_its_own_channel(name):
    tokenizer = published_tokenizer(name)

    def trained(answer):
        ((text,),) = trained_texts(build([[*QUESTION, answer]], tokenizer), tokenizer)
        return text

    reasoned = assistant("Noon.", reasoning_content="Dawn?")
    whole = tokenizer.apply_chat_template(
        [*QUESTION, reasoned | {"thinking": "Dawn?"}], tokenize=False
    )
    expected = whole.partition("<|start|>assistant")[2]
    assert trained(reasoned) == expected
    assert trained(assistant("<think>\nDawn?\n</think>\n\nNoon.")) == expected
    assert trained(assistant(expected)) == expected
    assert trained(assistant("<think></think>Noon.")) == trained(assistant("Noon."))


@pytest.mark.parametrize("name", CHANNELS)
def test_no_header_or_thought_is_an_answer_wherever_a_response_is_truncated(name):
    tokenizer = published_tokenizer(name)
    chat = [*QUESTION, assistant("Noon.", reasoning_content="Dawn?")]
    ((text,),) = trained_texts(build([chat], tokenizer), tokenizer)
    prompt = generation_ids(QUESTION, tokenizer, ChatOptions())
    ids = encode(tokenizer, text)
    for length in range(2, len(ids) + 1):
        split = split_thought(response_text(tokenizer, prompt, ids[:length]))
        assert "Noon.".startswith(split.answer)
        assert "Dawn?".startswith(split.thought)
    assert (split.thought, split.answer) == ("Dawn?", "Noon.")
    assert may_think(tokenizer, enable_thinking=False)
    assert needs_tokenizer(tokenizer)


@pytest.mark.parametrize("name", CHANNELS)
@pytest.mark.parametrize(
    ("prefill", "fields", "last"),
    [
        ("At", {"content": "At"}, "At"),
        ("<think>Dawn", {"content": "", "thinking": "Dawn", "reasoning_content": "Dawn"}, "Dawn"),
        ("<think>A</think>At", {"content": "At", "thinking": "A", "reasoning_content": "A"}, "At"),
    ],
)
def test_a_prefill_starts_in_its_channel(name, prefill, fields, last):
    tokenizer = published_tokenizer(name)
    ids = generation_ids(QUESTION, tokenizer, with_prefill(ChatOptions(date=DAY), prefill))
    chat = [*QUESTION, {"role": "assistant", **fields}]
    whole = rendered_on_the_day(chat, tokenizer)
    assert tokenizer.decode(ids) == whole.rpartition(last)[0] + last


@pytest.mark.parametrize(
    ("name", "variable", "line"),
    [
        ("gpt_oss", "reasoning_effort", "Reasoning: low"),
        ("muse_glimmer", "reasoning_strength", "Reasoning strength: low"),
    ],
)
def test_the_prompt_has_the_runs_date_and_the_rows_effort(name, variable, line):
    tokenizer = published_tokenizer(name)
    row = {"messages": [*QUESTION, assistant("Noon.")], "chat_template_kwargs": {variable: "low"}}
    (prompt,) = build([row], tokenizer, date=DAY).train
    assert "Current date: 2020-02-03" in tokenizer.decode(prompt.token_ids)
    assert line in tokenizer.decode(prompt.token_ids)


def test_parallel_calls_are_refused_if_the_template_renders_only_the_first():
    chat = [*QUESTION, assistant("", tool_calls=[CALL, CALL])]
    with pytest.raises(ValueError, match="several tool calls"):
        build([{"messages": chat, "tools": TOOLS}], published_tokenizer("gpt_oss"))


@pytest.mark.parametrize(
    "header",
    [
        " to=functions.tide<|channel|>commentary json",
        "<|channel|>commentary to=functions.tide <|constrain|>json",
        "<|channel|>analysis to=functions.tide code",
    ],
)
def test_gpt_oss_continues_after_a_call_as_its_template_does(header):
    tokenizer = published_tokenizer("gpt_oss")
    trajectory = start(TurnFormat(tokenizer))
    thought = "<|channel|>analysis<|message|>Look.<|end|><|start|>assistant"
    sampled = encode(tokenizer, f'{thought}{header}<|message|>{{"port": "Oslo"}}<|call|>')
    joint = joint_after(trajectory, sampled, [RESULT])
    message = assistant("", reasoning_content="Look.", tool_calls=[CALL])
    assert trajectory.messages == [message]
    whole = tokenizer.apply_chat_template(
        [*QUESTION, message, RESULT], add_generation_prompt=True, tokenize=False
    )
    assert tokenizer.decode(joint) == whole.partition("<|call|>")[2]


def test_deepseek_plays_environments_only_without_tools():
    turn_format = TurnFormat(published_tokenizer("deepseek_v3.1"))
    turn_format.check(tools=False)
    with pytest.raises(ValueError, match="tool definitions"):
        turn_format.check(tools=True)


@pytest.mark.parametrize("name", CHANNELS)
def test_a_teacher_with_channels_reads_a_plain_response_as_its_answer(name):
    teacher = published_tokenizer(name)
    prompt = Prompt(
        id="1", pool="p", messages=tuple(QUESTION), token_ids=(1,), chat=ChatOptions(date=DAY)
    )
    whole = rendered_on_the_day([*QUESTION, assistant("Noon.")], teacher)
    views = TeacherViews({"big": teacher}, published_tokenizer("llama3"))
    assert teacher.decode(views.prompt("big", prompt).token_ids) == whole.partition("Noon.")[0]
    alike = replace(views, student=teacher).prompt("big", prompt)
    assert teacher.decode(alike.token_ids).endswith("<|start|>assistant")


def test_a_student_with_channels_needs_a_teacher_with_the_same_ones(saved, tmp_path):
    channels = {}
    for name in (*CHANNELS, "qwen3"):
        saved(name)
        channels[name] = reply_channels(tmp_path / name)
    for student in ("gpt_oss", "qwen3"):
        check_readable(channels[student], channels["gpt_oss"])
    for teacher in ("muse_glimmer", "qwen3"):
        with pytest.raises(ValueError, match="gpt-oss"):
            check_readable(channels["gpt_oss"], channels[teacher])


LAST_TURN_IS_PREFILL = r"""
{%- set ns = namespace(enable_thinking=messages[0].content != '/no_think') %}
{%- set opening = '<think>\n' if ns.enable_thinking else '<think></think>' %}
{{- tools | tojson if tools }}
{%- for m in messages %}{{ '<|im_start|>' ~ m.role ~ '\n' }}
  {%- if loop.last and m.role == 'assistant' %}{{ opening ~ m.content | trim }}
  {%- else %}{{ m.content }}
    {%- if m.tool_calls %}
      {{- '\n\n<TOOLCALL>' ~ m.tool_calls | map(attribute='function') | list | tojson }}
      {{- '</TOOLCALL>' }}
    {%- endif %}
  {%- endif %}{{ '<|im_end|>' }}
{%- endfor %}
{{- '<|im_start|>assistant\n' ~ opening if add_generation_prompt }}"""
"""Like Nemotron Nano 2's, which no package ships, it opens a thought in the last turn and omits that
turn's calls.
"""


@pytest.mark.parametrize(
    ("system", "answer", "expected"),
    [
        (".", assistant("Noon."), "Noon."),
        (".", assistant("Noon.", reasoning_content="Dawn?"), "Dawn?\n</think>\n\nNoon."),
        (".", assistant("<think>\nDawn?\n</think>\nNoon."), "Dawn?\n</think>\nNoon."),
        ("/no_think", assistant("Noon."), "Noon."),
        ("/no_think", assistant("", tool_calls=[CALL]), f"<TOOLCALL>[{TIDE}]</TOOLCALL>"),
    ],
)
def test_an_answer_is_not_trained_inside_a_thought_that_the_template_opens(
    system, answer, expected
):
    tokenizer = make_chat_tokenizer("qwen3")
    tokenizer.chat_template = LAST_TURN_IS_PREFILL
    chat = [{"role": "system", "content": system}, *QUESTION, answer]
    assert trained_texts(build([chat], tokenizer), tokenizer) == [[f"{expected}<|im_end|>"]]


def test_such_a_template_continues_answers_and_calls_tools():
    tokenizer = make_chat_tokenizer("qwen3")
    tokenizer.chat_template = LAST_TURN_IS_PREFILL
    ids = prefill_ids([*QUESTION, assistant("At")], tokenizer, ChatOptions())
    assert tokenizer.decode(ids).endswith("<think>\n</think>\n\nAt")
    assert may_think(tokenizer, enable_thinking=False)
    sampled = encode(tokenizer, f"Look.</think><TOOLCALL>[{TIDE}]</TOOLCALL><|im_end|>")
    turn = start(TurnFormat(tokenizer)).add_turn(sampled)
    assert (turn.thought, turn.text, turn.calls) == ("Look.", "", (TIDE,))
