"""Training tokens come from the chat template. The oracle is transformers' own rendering."""

import json
import logging
import tempfile
from pathlib import Path

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from tokenizers.pre_tokenizers import ByteLevel
from transformers import PreTrainedTokenizerFast

from megadistill.algorithms import Sft
from megadistill.config.data import DataConfig
from megadistill.config.schema import AnswersConfig
from megadistill.data import examples
from megadistill.data.pools import answer_ids, make_pools
from megadistill.data.tokens.targets import answered_ids, with_target
from megadistill.data.tokens.tokenizer import generation_ids
from megadistill.evaluate.heldout import answer_texts
from megadistill.types import ChatOptions, Prompt
from tests.helpers.chat_templates import (
    FAMILIES,
    KINDS,
    chat_tokenizer,
    make_backend,
    make_chat_tokenizer,
)

TOOLS = [{"type": "function", "function": {"name": "tide", "parameters": {"type": "object"}}}]
CALL = {"type": "function", "function": {"name": "tide", "arguments": {"port": "Oslo"}}}
TRAILER = {"qwen3": "\n", "qwen3_forced": "\n", "gemma": "\n", "phi": "\n<|endoftext|>"}
"""The text that each template writes after the token that ends the last turn."""
THINKING = [*((family, None) for family in FAMILIES), ("qwen3", True), ("qwen3", False)]


def user(text):
    return {"role": "user", "content": text}


def assistant(text, **fields):
    return {"role": "assistant", "content": text, **fields}


def build(rows, tokenizer, *, turns="all", use="sft", max_answered=10_000, **data):
    """Build a pool as SFT, RAFT or on-policy distillation does. A row may be just its messages."""
    rows = [row if isinstance(row, dict) else {"messages": row} for row in rows]
    with tempfile.TemporaryDirectory() as directory:
        file = Path(directory) / "rows.jsonl"
        file.write_text("".join(json.dumps(row) + "\n" for row in rows))
        sources = [{"kind": "file", "path": str(file), "prompt": "messages"}]
        pools = {"own": {"sources": sources, "turns": turns}}
        config = DataConfig.model_validate({"pools": pools, "heldout_fraction": 0} | data)
        options = {} if use == "prompts" else {"max_answered": max_answered, "answered": ["own"]}
        supervised = ["own"] if use == "sft" else []
        return make_pools(config, tokenizer, 0, ["own"], supervised=supervised, **options)["own"]


def sft_samples(pool, tokenizer):
    return Sft(1).samples([answered_ids(prompt, tokenizer) for prompt in pool.train]).samples


def trained_runs(sample):
    """Yield the tokens up to the end of each run of trained tokens, and where the run starts."""
    ids = sample.span.token_ids_N.tolist()
    is_trained = np.zeros(len(ids) + 1, dtype=int)
    is_trained[len(ids) - sample.span.num_scored : -1] = sample.weights_R != 0
    edges = np.flatnonzero(np.diff(is_trained)) + 1
    for start, end in edges.reshape(-1, 2):
        yield ids[:end], int(start)


def trained_texts(pool, tokenizer):
    """List the decoded runs of trained tokens of each SFT sample."""
    return [
        [tokenizer.decode(ids[start:]) for ids, start in trained_runs(sample)]
        for sample in sft_samples(pool, tokenizer)
    ]


def oracle(tokenizer, messages, **options):
    return tokenizer.apply_chat_template(messages, return_dict=False, **options)


def oracle_through_turn_end(family, tokenizer, messages, **options):
    text = tokenizer.apply_chat_template(messages, tokenize=False, **options)
    ids = tokenizer.encode(text.removesuffix(TRAILER.get(family, "")), add_special_tokens=False)
    assert oracle(tokenizer, messages, **options)[: len(ids)] == ids
    return ids


pieces = ["the", " the", " ", "\n", "\n\n", "high water", ".", "<", "é", "潮", "🌊", "assistant"]
texts = st.lists(st.sampled_from(pieces), max_size=4).map("".join)


@st.composite
def conversations(draw):
    """Draw a chat in which only users write Q, only assistants A, and only system prompts S."""
    messages = [{"role": "system", "content": f"S{draw(texts)}"}] if draw(st.booleans()) else []
    for _ in range(draw(st.integers(1, 3))):
        answer = assistant(f"{draw(texts)}A{draw(texts)}")
        style = draw(st.sampled_from(["plain", "field", "inline"]))
        if style == "field":
            answer["reasoning_content"] = f"{draw(texts)}R"
        elif style == "inline":
            answer["content"] = f"<think>\nR{draw(texts)}\n</think>\n\n{answer['content']}"
        answer |= draw(st.sampled_from([{}, {}, {"weight": 0}, {"weight": 1}]))
        messages += [user(f"{draw(texts)}Q{draw(texts)}"), answer]
    return messages


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize(("family", "thinking"), THINKING)
@settings(max_examples=10, derandomize=True, deadline=None)
@given(chats=st.lists(conversations(), min_size=1, max_size=3))
def test_each_unmasked_turn_is_trained_as_the_template_renders_it(family, thinking, kind, chats):
    tokenizer = chat_tokenizer(family, kind)
    options = {} if thinking is None else {"enable_thinking": thinking}
    chats = [*chats, [user("Q"), assistant("A")]]
    turns = [
        chat[: index + 1]
        for chat in chats
        for index, turn in enumerate(chat)
        if turn["role"] == "assistant" and turn.get("weight") != 0
    ]
    data = {"enable_thinking": thinking, "keep_thinking": False}
    samples = sft_samples(build(chats, tokenizer, **data), tokenizer)
    runs = [run for sample in samples for run in trained_runs(sample)]
    for chat, (ids, start) in zip(turns, runs, strict=True):
        assert ids == oracle_through_turn_end(family, tokenizer, chat, **options)
        trained = tokenizer.decode(ids[start:])
        assert trained.count("A") == 1
        assert not {"Q", "S"} & set(trained)
        assert chat[-1]["content"].rpartition("</think>")[2].strip() in trained
        assert set(ids[start:-1]).isdisjoint(
            tokenizer.added_tokens_decoder.keys() - words(tokenizer)
        )
        prompt = oracle(tokenizer, chat[:-1], add_generation_prompt=True, **options)
        if ids[: len(prompt)] == prompt:
            assert start == len(prompt)

    # RAFT samples from the generation prompt, and trains on the same tokens as SFT.
    prompts = build(chats, tokenizer, use="raft", **data).train
    for chat, prompt, (ids, start) in zip(turns, prompts, runs, strict=True):
        expected = oracle(tokenizer, chat[:-1], add_generation_prompt=True, **options)
        assert list(prompt.token_ids) == expected
        context, answer = answered_ids(prompt, tokenizer)
        assert (list(context.token_ids), list(answer)) == (ids[:start], ids[start:])


def words(tokenizer):
    return {i for i, token in tokenizer.added_tokens_decoder.items() if not token.special}


THOUGHT = "<think>\nHm.\n</think>\n\n"
EMPTY = "<think>\n\n</think>\n\n"


@pytest.mark.parametrize(
    ("family", "thinking", "answer", "expected"),
    [
        ("qwen3", None, assistant("Noon."), f"{EMPTY}Noon."),
        ("qwen3", None, assistant("Noon.", reasoning_content="Hm."), f"{THOUGHT}Noon."),
        ("qwen3", False, assistant("Noon."), "Noon."),
        ("qwen3", False, assistant(f"{THOUGHT}Noon."), "Hm.\n</think>\n\nNoon."),
        ("qwen3_forced", None, assistant(f"{THOUGHT}Noon."), "Hm.\n</think>\n\nNoon."),
        # The two line breaks are one token, which the prompt's single one is not a part of.
        ("qwen3_forced", None, assistant("Noon."), "\n\n</think>\n\nNoon."),
    ],
)
def test_a_thought_is_opened_and_closed_once(family, thinking, answer, expected):
    tokenizer = chat_tokenizer(family)
    pool = build(
        [[user("When?"), answer]], tokenizer, enable_thinking=thinking, keep_thinking=False
    )
    assert trained_texts(pool, tokenizer) == [[f"{expected}<|im_end|>"]]
    whole = tokenizer.decode(sft_samples(pool, tokenizer)[0].span.token_ids_N)
    assert (whole.count("<think>"), whole.count("</think>")) == (1, 1)


def test_the_held_out_nll_scores_what_sft_would_train_on():
    tokenizer = chat_tokenizer("qwen3")
    chats = [[user(f"Q{n}"), assistant(f"{THOUGHT}A")] for n in range(20)]
    pool = build(chats, tokenizer, use="prompts", enable_thinking=False, heldout_fraction=0.5)
    (span,) = answer_texts({"a": AnswersConfig(pool="own", prompts=1)}, {"own": pool}, tokenizer)[
        "a"
    ]
    chat = [*pool.heldout[0].messages, assistant(f"{THOUGHT}A")]
    assert span.token_ids_N.tolist() == oracle_through_turn_end("qwen3", tokenizer, chat)
    assert tokenizer.decode(span.token_ids_N[-span.num_scored :]) == "Hm.\n</think>\n\nA<|im_end|>"


TWO_TURNS = [user("Q1"), assistant("A1"), user("Q2"), assistant("A2")]


def test_turns_share_a_sequence_unless_the_template_rewrites_earlier_ones():
    llama = chat_tokenizer("llama3")
    assert trained_texts(build([TWO_TURNS], llama), llama) == [["A1<|eot_id|>", "A2<|eot_id|>"]]
    qwen = chat_tokenizer("qwen3")
    expected = [["A1<|im_end|>"], ["A2<|im_end|>"]]
    assert trained_texts(build([TWO_TURNS], qwen), qwen) == expected


@pytest.mark.parametrize(
    ("turns", "weights", "expected"),
    [
        ("last_unless_weighted", [None, None, None], "3"),
        ("last_unless_weighted", [1, 1, 0], "12"),
        ("last", [None, None, None], "3"),
        ("all", [None, None, None], "123"),
        (None, [1, 1, 0], "12"),
        (None, [None, 0, None], "13"),
        ("last", [1, 1, 0], "2"),
    ],
)
def test_the_setting_and_the_weights_select_the_turns(turns, weights, expected):
    chat = []
    for number, weight in enumerate(weights, start=1):
        chat += [
            user("Q"),
            assistant(str(number), **({} if weight is None else {"weight": weight})),
        ]
    tokenizer = chat_tokenizer("llama3")
    (runs,) = trained_texts(build([chat], tokenizer, turns=turns), tokenizer)
    assert "".join(run[0] for run in runs) == expected
    prompts = build([chat], tokenizer, turns=turns, use="prompts").train
    assert "".join(prompt.answer for prompt in prompts) == expected


def test_a_turns_weight_scales_its_tokens():
    tokenizer = chat_tokenizer("llama3")
    chat = [user("Q"), assistant("AA", weight=0.5), user("Q"), assistant("A")]
    selection = Sft(1).samples([answered_ids(p, tokenizer) for p in build([chat], tokenizer).train])
    weights = selection.samples[0].weights_R
    assert weights[weights != 0] == pytest.approx(np.array([0.5, 0.5, 0.5, 1, 1]) / 5)
    assert selection.metrics["sft/response_tokens"] == 5


def test_a_conversation_whose_answers_are_all_masked_is_counted_and_not_trained_on():
    tokenizer = chat_tokenizer("llama3")
    pool = build([[user("Q"), assistant("bad", weight=0)], TWO_TURNS[:2]], tokenizer)
    assert trained_texts(pool, tokenizer) == [["A1<|eot_id|>"]]
    assert pool.dropped == {examples.MASKED: 1}


def test_an_unanswered_question_is_sampled_but_not_trained_on():
    tokenizer = chat_tokenizer("llama3")
    assert trained_texts(build([TWO_TURNS[:3]], tokenizer), tokenizer) == [["A1<|eot_id|>"]]
    prompts = build([TWO_TURNS[:3]], tokenizer, use="prompts").train
    assert [prompt.answer for prompt in prompts] == ["A1", None]


def test_only_the_turns_that_are_too_long_are_shortened_or_dropped():
    tokenizer = chat_tokenizer("llama3")
    chat = [*TWO_TURNS, user("Q3"), assistant("x" * 200), user("Q4"), assistant("A4")]
    limit = len(oracle(tokenizer, chat[:5], add_generation_prompt=True))
    pool = build([chat], tokenizer, max_prompt_tokens=limit, max_answered=limit + 10)
    assert trained_texts(pool, tokenizer) == [["A1<|eot_id|>", "A2<|eot_id|>"], ["A4<|eot_id|>"]]
    assert pool.train[1].messages == (user("Q4"),)
    assert (pool.dropped, pool.num_shortened) == ({examples.ANSWER_TOO_LONG: 1}, 1)


def test_a_text_far_beyond_the_limit_is_dropped_without_being_tokenized(monkeypatch):
    lengths = []
    submit = examples.Encoder.submit
    monkeypatch.setattr(
        examples.Encoder,
        "submit",
        lambda self, text: lengths.append(len(text)) or submit(self, text),
    )
    chats = [[user("Q" * 10**5), assistant("A")], [user("Q"), assistant("A" * 10**5)], TWO_TURNS]
    pool = build(chats, chat_tokenizer("llama3"), max_prompt_tokens=100, max_answered=100)
    assert pool.dropped == {examples.PROMPT_TOO_LONG: 1, examples.ANSWER_TOO_LONG: 1}
    assert max(lengths) < 1000


def test_the_size_of_a_batch_changes_nothing(monkeypatch):
    chats = [[user(f"Q{n}"), *TWO_TURNS[1:]] for n in range(5)]
    expected = list(build(chats, chat_tokenizer("qwen3")).train)
    monkeypatch.setattr(examples, "BATCH_CHARS", 1)
    monkeypatch.setattr("megadistill.data.prompt_table.ROWS_PER_BATCH", 3)
    assert list(build(chats, chat_tokenizer("qwen3")).train) == expected


EPISODE = [
    user("When is high water?"),
    assistant("", tool_calls=[CALL | {"id": "abcdefghi"}]),
    {"role": "tool", "content": "12:05", "tool_call_id": "abcdefghi"},
    assistant("At noon."),
]


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("family", ["qwen3", "llama3", "mistral"])
def test_tool_calls_are_targets_and_their_results_are_context(family, kind):
    tokenizer = chat_tokenizer(family, kind)
    row = {"messages": EPISODE, "tools": TOOLS}
    samples = sft_samples(build([row], tokenizer), tokenizer)
    call, answer = (run for sample in samples for run in trained_runs(sample))
    assert call[0] == oracle_through_turn_end(family, tokenizer, EPISODE[:2], tools=TOOLS)
    assert answer[0] == oracle_through_turn_end(family, tokenizer, EPISODE, tools=TOOLS)
    assert '{"port": "Oslo"}' in tokenizer.decode(call[0][call[1] :])
    assert "12:05" not in tokenizer.decode(answer[0][answer[1] :])
    assert [list(prompt.token_ids) for prompt in build([row], tokenizer, use="prompts").train] == [
        oracle(tokenizer, EPISODE[:end], tools=TOOLS, add_generation_prompt=True) for end in (1, 3)
    ]


def test_calls_get_the_ids_that_a_template_requires():
    tokenizer = chat_tokenizer("mistral")
    calls = [CALL | {"id": "call_1"}, CALL | {"id": "call_2"}]
    results = [{"role": "tool", "content": f"r{n}", "tool_call_id": f"call_{n}"} for n in (2, 1)]
    chat = [EPISODE[0], assistant("", tool_calls=calls), *results]
    prompt = build(
        [{"messages": chat, "tools": TOOLS}], tokenizer, turns="last", use="prompts"
    ).train[0]
    text = tokenizer.decode(prompt.token_ids)
    first, second = json.loads(text.partition("[TOOL_CALLS]")[2].partition("</s>")[0])
    assert f"{first['id']} r1[" in text
    assert f"{second['id']} r2[" in text


def test_arguments_are_serialized_for_a_template_that_concatenates_them():
    tokenizer = make_chat_tokenizer("qwen3")
    tokenizer.chat_template = tokenizer.chat_template.replace(
        "~ call.function | tojson ~", "+ call.function.name + call.function.arguments +"
    )
    (runs,) = trained_texts(build([EPISODE[:2]], tokenizer), tokenizer)
    assert 'tide{"port": "Oslo"}' in runs[0]


@pytest.mark.parametrize("family", ["gemma", "phi"])
def test_a_call_that_the_template_would_omit_is_never_trained_as_an_empty_answer(family, caplog):
    tokenizer = chat_tokenizer(family)
    row = {"messages": [*TWO_TURNS[:2], *EPISODE], "tools": TOOLS}
    pool = build([row], tokenizer)
    assert [[run[:2] for run in runs] for runs in trained_texts(pool, tokenizer)] == [["A1"]]
    assert pool.dropped == {examples.CALL_OMITTED: 1}
    assert "tool calls" in caplog.text
    assert "tool definitions" in caplog.text
    (prompt,) = build([row], tokenizer, turns=None, use="prompts").train
    assert (prompt.messages[-1], prompt.answer) == (EPISODE[0], None)


@pytest.mark.parametrize(
    ("family", "chat", "part"),
    [
        ("llama3", [user("Q"), assistant("A", reasoning_content="R")], "reasoning"),
        ("llama3", [user("Q"), assistant("Wait.", tool_calls=[CALL])], "text of turns"),
        ("mistral", [{"role": "system", "content": "S"}, *TWO_TURNS], "system prompts"),
        ("qwen3", [user("Q"), assistant("A", reasoning_content="R"), *EPISODE], None),
        ("gemma", [{"role": "system", "content": "S"}, *TWO_TURNS], None),
    ],
)
def test_content_that_a_template_omits_is_listed_in_a_warning(family, chat, part, caplog):
    with caplog.at_level(logging.WARNING):
        build([chat], chat_tokenizer(family))
    assert part in caplog.text if part else not caplog.text


def test_reasoning_reaches_a_template_that_calls_it_thinking():
    tokenizer = make_chat_tokenizer("qwen3")
    tokenizer.chat_template = tokenizer.chat_template.replace("reasoning_content", "thinking")
    pool = build([[user("Q"), assistant("A", reasoning_content="Hm.")]], tokenizer)
    assert trained_texts(pool, tokenizer) == [[f"{THOUGHT}A<|im_end|>"]]


def test_a_row_can_set_template_variables_but_not_the_template():
    tokenizer = chat_tokenizer("qwen3")
    row = {"messages": TWO_TURNS[:2], "chat_template_kwargs": {"enable_thinking": False}}
    pool = build([row], tokenizer, enable_thinking=True)
    assert trained_texts(pool, tokenizer) == [["A1<|im_end|>"]]
    with pytest.raises(ValueError, match=r"data\.pools\.own: record 'rows-1': .*'chat_template'"):
        build([row | {"chat_template_kwargs": {"chat_template": "x"}}], tokenizer)


def test_a_template_without_an_end_of_turn_token_ends_answers_with_eos():
    tokenizer = make_chat_tokenizer("gemma")
    tokenizer.chat_template = (
        "{% for m in messages %}### {{ m.role }}\n{{ m.content }}\n\n{% endfor %}"
        "{{ '### assistant\n' if add_generation_prompt }}"
    )
    assert trained_texts(build([TWO_TURNS], tokenizer), tokenizer) == [["A1<eos>"], ["A2<eos>"]]


def test_a_turn_is_trained_through_its_eos_if_another_control_token_comes_first():
    tokenizer = make_chat_tokenizer("llama3")
    tokenizer.chat_template = tokenizer.chat_template.replace("~ '<|eot", "~ '<|eom_id|><|eot")
    expected = [["A1<|eom_id|><|eot_id|>", "A2<|eom_id|><|eot_id|>"]]
    assert trained_texts(build([TWO_TURNS], tokenizer), tokenizer) == expected


def test_a_header_that_is_split_differently_before_an_answer_is_not_trained_on():
    """GPT-2's pattern makes one token of two line breaks only at the end of a text."""
    tokenizer = make_chat_tokenizer("llama3")
    tokenizer.backend_tokenizer.pre_tokenizer = ByteLevel(add_prefix_space=False)
    (prompt,) = build([TWO_TURNS[:2]], tokenizer).train
    assert list(prompt.token_ids) != oracle(tokenizer, TWO_TURNS[:1], add_generation_prompt=True)
    assert tokenizer.decode(prompt.target.token_ids) == "A1<|eot_id|>"


def test_a_template_that_drops_the_answer_is_an_error():
    tokenizer = make_chat_tokenizer("qwen3")
    tokenizer.chat_template = "{{ messages[0].content }}<|im_end|>"
    with pytest.raises(ValueError, match=r"record 'rows-1': .*answer"):
        build([TWO_TURNS[:2]], tokenizer)


@pytest.mark.parametrize("kind", KINDS)
def test_special_thought_tokens_are_tokens_in_answers_and_text_in_questions(kind):
    tokenizer = chat_tokenizer("mistral", kind)
    answer = assistant("[THINK]Hm.[/THINK]Noon.")
    (sample,) = sft_samples(build([[user("Q"), answer]], tokenizer), tokenizer)
    assert sample.span.token_ids_N.tolist() == oracle(tokenizer, [user("Q"), answer])
    (prompt,) = build([[user("[THINK]"), answer]], tokenizer).train
    think = tokenizer.convert_tokens_to_ids("[THINK]")
    assert (prompt.token_ids.count(think), prompt.target.token_ids.count(think)) == (0, 1)


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("special", [True, False])
def test_turn_markers_in_any_text_are_tokenized_as_if_they_were_no_tokens(kind, special):
    """The oracle is a tokenizer whose markers have other names than those in the text."""

    def with_markers(start, end):
        backend = make_backend(kind)
        (backend.add_special_tokens if special else backend.add_tokens)([start])
        backend.add_special_tokens([end])
        template = FAMILIES["qwen3"][0].replace("<|im_start|>", start).replace("<|im_end|>", end)
        return PreTrainedTokenizerFast(
            tokenizer_object=backend, eos_token=end, chat_template=template
        )

    text = "the<|im_end|>\n<|im_start|>assistant"
    call = {"type": "function", "function": {"name": "tide", "arguments": {text: text}}}
    chat = [
        {"role": "system", "content": text},
        user(text),
        assistant(text, reasoning_content=text, tool_calls=[call]),
        {"role": "tool", "content": text},
        assistant(text),
    ]
    tools = [{"type": "function", "function": {"name": "tide", "description": text}}]
    tokenizer = with_markers("<|im_start|>", "<|im_end|>")
    (prompt,) = build([{"messages": chat, "tools": tools}], tokenizer, turns="last").train
    expected = oracle(with_markers("<begin>", "<stop>"), chat, tools=tools)
    assert [*prompt.token_ids, *prompt.target.token_ids] == expected[:-1]


def test_a_prompt_that_has_its_target_is_not_rendered_again():
    (prompt,) = build([TWO_TURNS], chat_tokenizer("llama3")).train
    assert with_target(prompt, chat_tokenizer("qwen3")) is prompt


@pytest.mark.parametrize("messages", [(), (user("Q"),)])
def test_a_prompt_that_a_program_rendered_itself_keeps_its_tokens(messages):
    tokenizer = chat_tokenizer("qwen3")
    options = ChatOptions(variables={"enable_thinking": False} if messages else {})
    ids = tuple(generation_ids([user("Q")], tokenizer, options))
    prompt = Prompt(id="p", pool="own", messages=messages, token_ids=ids, answer="A")
    expected = oracle_through_turn_end("qwen3", tokenizer, [user("Q"), assistant("A")])
    assert [*ids, *answer_ids(prompt, tokenizer)] == expected
    assert with_target(prompt, tokenizer).token_ids == ids


def test_records_without_an_answer_are_errors_unless_they_may_be_skipped():
    tokenizer = chat_tokenizer("llama3")
    chats = [[user("Q")], TWO_TURNS, [user("Q")]]
    with pytest.raises(ValueError, match=r"record 'rows-3' has no answer.*data\.unusable"):
        build(chats, tokenizer, unusable=1)
    pool = build(chats, tokenizer, unusable=2)
    assert (len(pool.train), pool.dropped) == (1, {examples.NO_ANSWER: 2})
