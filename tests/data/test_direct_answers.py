"""An answer without a thought does not teach the model to skip one."""

from unittest.mock import Mock

import pytest

from megadistill.config.teacher_context import LastTurnContext
from megadistill.data.tokens.direct_answers import direct_text
from megadistill.data.tokens.targets import answered_ids
from megadistill.data.tokens.teacher_view import TeacherViews
from tests.data.test_targets import CALL, assistant, build, user
from tests.helpers.chat_templates import QWEN3, QWEN3_FORCED, chat_tokenizer, make_chat_tokenizer
from tests.helpers.published_templates import published_template, published_tokenizer

EMPTY = "<think>\n\n</think>\n\n"
SYSTEM_SWITCH = r"""
{%- set empty = '<think>\n\n</think>\n' if enable_thinking is false else '' %}
{{- '<|im_start|>system\n' ~ ('/no_think' if empty else '/think') ~ '<|im_end|>\n' }}
{%- for m in messages %}
  {{- '<|im_start|>' ~ m.role ~ '\n' ~ (empty if m.role == 'assistant' else '') }}
  {{- m.content ~ '<|im_end|>\n' }}
{%- endfor %}
{%- if add_generation_prompt %}{{ '<|im_start|>assistant\n' ~ empty }}{% endif %}"""
"""Like SmolLM3's, it names the mode in the system prompt, and adds no thought with thinking on."""
TEMPLATES = {"switch": QWEN3, "system switch": SYSTEM_SWITCH, "forced": QWEN3_FORCED}
QUESTION = [user("the tide")]


def with_template(template):
    tokenizer = make_chat_tokenizer("qwen3")
    tokenizer.chat_template = template
    return tokenizer


def prompt_text(tokenizer, messages=QUESTION, **options):
    return tokenizer.apply_chat_template(
        messages, add_generation_prompt=True, tokenize=False, **options
    )


def trained(pool, tokenizer):
    pairs = (answered_ids(prompt, tokenizer) for prompt in pool.train)
    return [(tokenizer.decode(prompt.token_ids), tokenizer.decode(ids)) for prompt, ids in pairs]


@pytest.mark.parametrize("use", ["sft", "raft"])
@pytest.mark.parametrize("name", TEMPLATES)
def test_only_the_answer_is_trained_and_responses_are_sampled_with_thinking_on(name, use, caplog):
    tokenizer = with_template(TEMPLATES[name])
    rows = [[*QUESTION, assistant(text)] for text in ("at noon", EMPTY + "at noon")]
    rows.append({"messages": rows[0], "enable_thinking": True})
    pool = build(rows, tokenizer, use=use)
    before = prompt_text(tokenizer, enable_thinking=False) + "\n</think>\n\n" * (name == "forced")
    assert trained(pool, tokenizer) == [(before, "at noon<|im_end|>")] * 3
    if use == "raft":
        assert tokenizer.decode(pool.train[0].token_ids) == prompt_text(tokenizer)
    assert not caplog.text


def test_each_turn_of_a_conversation_is_trained_in_its_own_mode():
    tokenizer = chat_tokenizer("qwen3")
    answers = [
        assistant("noon", reasoning_content="moon"),
        assistant("dusk"),
        assistant("<think>\nsun\n</think>\n\ndawn"),
        assistant("", tool_calls=[CALL]),
    ]
    chat = [turn for answer in answers for turn in (*QUESTION, answer)]
    pairs = trained(build([chat], tokenizer), tokenizer)
    starts = ["<think>\nmoon", "dusk", "<think>\nsun", "<tool_call>"]
    assert all(text.startswith(start) for (_, text), start in zip(pairs, starts, strict=True))


@pytest.mark.parametrize(("family", "thinking"), [("qwen3", False), ("llama3", None)])
def test_nothing_changes_outside_a_thinking_mode(family, thinking, monkeypatch):
    tokenizer = make_chat_tokenizer(family)
    rows = [[*QUESTION, assistant("at noon")]]
    build(rows, tokenizer)  # This inspects the template.
    render = Mock(wraps=tokenizer.apply_chat_template)
    monkeypatch.setattr(tokenizer, "apply_chat_template", render)
    plain = build(rows * 20, tokenizer, enable_thinking=thinking, keep_thinking=False)
    count = render.call_count
    assert list(build(rows * 20, tokenizer, enable_thinking=thinking).train) == list(plain.train)
    assert render.call_count < 2 * count + 20


@pytest.mark.parametrize("use", ["sft", "raft"])
@pytest.mark.parametrize(
    ("name", "system", "skipped"),
    [
        ("qwen3_instruct_2507_v2", "Help.", EMPTY),
        ("olmo3_think", "Help.", "<think>\n</think>\n\n"),
        ("deepseek_r1_distill", "Help.", "</think>\n\n"),
        ("smollm3", "/think", "<think>\n\n</think>\n"),
        ("gptoss", "Help.", "<|channel|>final<|message|>"),
        ("muse_glimmer_v2", "Help.", " to=user<|message|>"),
        ("inkling", "Help.", "<|content_text|>"),
    ],
)
def test_if_thinking_cannot_be_turned_off_skipping_it_is_not_trained(name, system, skipped, use):
    tokenizer = with_template(published_template(name))
    question = [{"role": "system", "content": system}, *QUESTION]
    ((prompt, answer),) = trained(
        build([[*question, assistant("noon")]], tokenizer, use=use), tokenizer
    )
    assert prompt.startswith(prompt_text(tokenizer, question))
    assert prompt.endswith(skipped)
    assert answer.startswith("noon")


def test_a_call_in_channels_is_trained_with_its_header_after_an_empty_thought():
    tokenizer = published_tokenizer("gpt_oss")
    chat = [*QUESTION, assistant("", tool_calls=[CALL])]
    ((prompt, answer),) = trained(build([chat], tokenizer), tokenizer)
    assert prompt.endswith("<|channel|>analysis<|message|><|end|><|start|>assistant")
    assert answer.startswith(" to=functions.tide")


def test_a_thought_that_the_template_leaves_out_counts_as_none():
    tokenizer = with_template(published_template("gemma4"))
    chat = [*QUESTION, assistant("noon", reasoning_content="moon")]
    ((prompt, _),) = trained(build([chat], tokenizer, enable_thinking=True), tokenizer)
    assert prompt == prompt_text(tokenizer, enable_thinking=False)


def test_markers_that_the_prompt_asks_for_are_part_of_a_direct_answer():
    tokenizer = chat_tokenizer("qwen3")
    text = "<|begin_of_thought|>moon<|end_of_thought|>noon"
    question = [{"role": "system", "content": "Start with <|begin_of_thought|>."}, *QUESTION]
    pairs = trained(build([[*question, assistant(text)]], tokenizer), tokenizer)
    assert pairs == [(prompt_text(tokenizer, question, enable_thinking=False), f"{text}<|im_end|>")]


def test_a_teacher_with_channels_gets_the_header_of_a_direct_answer_once():
    tokenizer, teacher = chat_tokenizer("qwen3"), published_tokenizer("gpt_oss")
    (prompt,) = build([[*QUESTION, assistant("noon")]], tokenizer, use="raft").train
    shown = TeacherViews({"big": teacher}, tokenizer).prompt("big", prompt, is_fixed=True)
    assert teacher.decode(shown.token_ids).count("<|channel|>final<|message|>") == 1


@pytest.mark.parametrize("keep_thinking", [False, True])
@pytest.mark.parametrize("use", ["sft", "raft"])
def test_a_template_without_a_reasoning_field_gets_the_thought_inline(use, keep_thinking, caplog):
    tokenizer = with_template(SYSTEM_SWITCH)
    first = [*QUESTION, assistant("noon", reasoning_content="moon")]
    chat = [*first, *QUESTION, assistant("dawn", reasoning_content="sun")]
    pool = build([chat], tokenizer, use=use, keep_thinking=keep_thinking)
    # The earlier thought stays out of the history, as it does when the model is served.
    assert trained(pool, tokenizer) == [
        (prompt_text(tokenizer), "<think>\nmoon\n</think>\nnoon<|im_end|>"),
        (prompt_text(tokenizer, chat[:-1]), "<think>\nsun\n</think>\ndawn<|im_end|>"),
    ]
    assert not caplog.text


def test_olmo_3_think_is_trained_to_close_the_thought_that_its_prompt_opens(caplog):
    tokenizer = with_template(published_template("olmo3_think"))
    pool = build([[*QUESTION, assistant("noon", reasoning_content="moon")]], tokenizer)
    ((prompt, answer),) = trained(pool, tokenizer)
    assert prompt == prompt_text(tokenizer)
    assert answer.startswith("\nmoon\n</think>\nnoon")
    assert not caplog.text


@pytest.mark.parametrize(
    ("answer", "target", "warning"),
    [
        (assistant(EMPTY + "noon"), "noon", ""),
        (assistant("noon", reasoning_content="moon"), "noon", "reasoning"),
        (assistant("<think>moon</think>noon"), "<think>moon</think>noon", "thinking is off"),
    ],
    ids=["empty", "field", "inline"],
)
def test_with_thinking_off_no_second_thought_is_trained_silently(answer, target, warning, caplog):
    tokenizer = with_template(SYSTEM_SWITCH)
    pool = build([[*QUESTION, answer]], tokenizer, enable_thinking=False)
    before = prompt_text(tokenizer, enable_thinking=False)
    assert trained(pool, tokenizer) == [(before, f"{target}<|im_end|>")]
    assert warning in caplog.text
    assert bool(caplog.text) == bool(warning)


@pytest.mark.parametrize("has_own_template", [False, True])
def test_a_teacher_reads_a_fixed_answer_in_the_students_mode(has_own_template):
    tokenizer = with_template(SYSTEM_SWITCH)
    chat = [user("hello"), assistant("ahoy"), *QUESTION, assistant("at noon")]
    (prompt,) = build([chat], tokenizer, turns="last", use="raft").train
    views = TeacherViews({"big": tokenizer} if has_own_template else {}, tokenizer)
    shown = views.prompt("big", prompt, LastTurnContext(), is_fixed=True)
    assert tokenizer.decode(shown.token_ids) == prompt_text(tokenizer, enable_thinking=False)


def test_a_thought_in_plain_markers_is_part_of_a_direct_answer():
    text = "## Thinking\n\nx\n\n## Final Response\n\ny"
    assert direct_text({"content": text}) == text
