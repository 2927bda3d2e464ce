"""A trajectory keeps the sampled tokens, and joins them as transformers renders the same chat."""

import json
from functools import cache
from itertools import compress

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from tokenizers import AddedToken, Tokenizer, models, normalizers, pre_tokenizers
from transformers import PreTrainedTokenizerFast

from megadistill.config.teacher_context import LastTurnContext
from megadistill.data.tokens.teacher_view import TeacherViews
from megadistill.data.tokens.tool_parsers import ToolCall
from megadistill.inference.environments.trajectory import (
    PromptTooLongError,
    TokenLimits,
    Trajectory,
    TurnFormat,
)
from megadistill.inference.requests import calls_of
from megadistill.types import ChatOptions, EpisodeSummary, Prompt, Rollout
from tests.helpers.chat_templates import QWEN3, QWEN_TOKENS, chat_tokenizer, make_chat_tokenizer
from tests.helpers.published_templates import FAMILIES, published_tokenizer
from tests.inference.test_tool_parsers import HERMES, JSON, PHI_4_MINI, TIDE, XML

SEEDED = settings(max_examples=25, derandomize=True, deadline=None, database=None)
QUESTION = {"role": "user", "content": "when is high water?"}
ROOMY = TokenLimits(turn=10_000, total=100_000, context=100_000)
PARAMETERS = {
    "type": "object",
    "properties": {
        "port": {"type": "string", "description": "."},
        "days": {"type": "array", "description": "."},
    },
}
TOOLS = tuple(
    {"type": "function", "function": {"name": name, "description": ".", "parameters": PARAMETERS}}
    for name in ("tide", "wind")
)
TEXTS = st.lists(st.sampled_from(["the", " tide", *' \n.,:"\\{}é水']), max_size=6).map("".join)
ANSWERS = TEXTS.map(lambda text: f"a{text}z")
VALUES = st.none() | st.booleans() | st.integers(-9, 9) | st.fixed_dictionaries({"at": TEXTS})
ARGUMENTS = st.fixed_dictionaries(
    {}, optional={"port": TEXTS, "days": st.lists(VALUES, max_size=2)}
)
CALLS = st.builds(ToolCall, st.sampled_from(["tide", "wind"]), ARGUMENTS)


@cache
def format_of(name):
    return TurnFormat(published_tokenizer(name))


def encode(tokenizer, text):
    return tokenizer.encode(text, add_special_tokens=False)


def start(turn_format, *, tools=TOOLS, limits=ROOMY, **variables):
    options = ChatOptions(tools=tools, variables=variables)
    return Trajectory(turn_format, [QUESTION], options, limits)


def joint_after(trajectory, sampled_ids, reply):
    before = trajectory.token_ids + sampled_ids
    trajectory.add_turn(sampled_ids)
    assert trajectory.add_reply(reply)
    assert trajectory.token_ids[: len(before)] == before
    return trajectory.token_ids[len(before) :]


@st.composite
def exchanges(draw, family, *, thinks):
    """Draw a turn of the model, and the reply to it."""
    turn = {"role": "assistant", "content": draw(ANSWERS)}
    if thinks:
        turn["reasoning_content"] = draw(ANSWERS)
    calls = draw(st.lists(CALLS, max_size=family.max_calls))
    if not calls:
        return turn, [{"role": "user", "content": draw(TEXTS)}]
    if not (family.has_text_before_calls and draw(st.booleans())):
        turn["content"] = ""
    turn["tool_calls"] = [
        {"id": str(n), "type": "function", "function": call.as_json()}
        for n, call in enumerate(calls)
    ]
    return turn, [
        {"role": "tool", "tool_call_id": str(n), "name": call.name, "content": draw(TEXTS)}
        for n, call in enumerate(calls)
    ]


class Reference:
    """A whole conversation, rendered by transformers."""

    def __init__(self, name, *, thinks):
        self.family = FAMILIES[name]
        self.tokenizer = published_tokenizer(name)
        self.tools = TOOLS if self.family.call_end else ()
        self.thinks = thinks
        self.history = [QUESTION]

    def render(self, *, prompt=True):
        return self.tokenizer.apply_chat_template(
            self.history,
            tools=list(self.tools) or None,
            enable_thinking=self.thinks,
            add_generation_prompt=prompt,
            tokenize=False,
        )

    def add(self, turn, reply):
        """Return the turn's text, its end token, and the tokens from there to the next turn."""
        end = self.family.call_end if "tool_calls" in turn else self.family.answer_end
        # Without thinking, the larger Gemma 4 models have an empty thought only in the prompt.
        prompt = self.render().removesuffix("<|channel>thought\n<channel|>")
        self.history.append(turn)
        answered = self.render(prompt=False)
        assert answered.startswith(prompt)
        self.history += reply
        token_ids = encode(self.tokenizer, self.render())
        end_id = self.tokenizer.convert_tokens_to_ids(end)
        position = [n for n, i in enumerate(token_ids) if i == end_id][prompt.count(end)]
        return answered[len(prompt) :].partition(end)[0], end_id, token_ids[position + 1 :]


@pytest.mark.parametrize("name", FAMILIES)
def test_the_joints_are_those_of_transformers_whatever_was_sampled(name):
    tokenizer = published_tokenizer(name)

    @SEEDED
    @given(st.data(), st.booleans(), st.integers(1, 4))
    def check(data, thinks, num_turns):
        reference = Reference(name, thinks=thinks)
        trajectory = start(format_of(name), tools=reference.tools, enable_thinking=thinks)
        expected = encode(tokenizer, reference.render())
        own = []
        for _ in range(num_turns):
            message, reply = data.draw(exchanges(reference.family, thinks=thinks))
            text, end_id, joint = reference.add(message, reply)
            body = encode(tokenizer, text)
            change = data.draw(st.sampled_from(["none", "cut", "broken", "shuffled"]))
            if change in ("cut", "broken"):
                body = body[: data.draw(st.integers(1, len(body)))]
            elif change == "shuffled":  # Such tokens do not survive decoding and encoding.
                body = body[1::2] + body[::2]
            sampled = body if change == "cut" else [*body, end_id]

            turn = trajectory.add_turn(sampled)
            assert trajectory.add_reply(reply)

            expected += [*body, end_id, *joint]
            own += sampled
            assert trajectory.token_ids == expected
            assert list(compress(trajectory.response_ids, trajectory.mask)) == own
            assert trajectory.response_ids[-len(sampled) :] == sampled
            assert turn.is_cut == (change == "cut")
            if change == "none":
                assert (turn.text, turn.calls) == (message["content"], calls_of(message))
                if "reasoning_content" in tokenizer.chat_template:
                    assert (turn.thought or None) == message.get("reasoning_content")

    check()


@pytest.mark.parametrize("name", [name for name, family in FAMILIES.items() if family.call_end])
def test_a_malformed_call_gets_its_error_as_a_tool_result(name):
    tokenizer = published_tokenizer(name)
    function = {"name": "unknown", "arguments": {"port": "Oslo"}}
    call = {"id": "0", "type": "function", "function": function}
    message = {"role": "assistant", "content": "", "tool_calls": [call]}
    error = {"role": "tool", "tool_call_id": "0", "name": "", "content": "invalid"}
    text, end_id, joint = Reference(name, thinks=False).add(message, [error])
    trajectory = start(format_of(name), enable_thinking=False)
    sampled = [*encode(tokenizer, text.partition("Oslo")[0]), end_id]
    assert joint_after(trajectory, sampled, [error]) == joint
    assert [call.is_malformed for call in calls_of(trajectory.messages[0])] == [True]


@pytest.mark.parametrize(
    ("name", "stop", "role", "beginning"),
    [
        ("qwen3", "<|endoftext|>", "user", "\n<|im_start|>user"),
        ("llama3", "<|eom_id|>", "tool", "<|start_header_id|>ipython"),
        ("gemma4", "<eos>", "user", "\n<|turn>user"),
        ("gemma4", "<turn|>", "tool", "<|tool_response>response:tide"),
        ("gemma4", "<|tool_response>", "user", "<turn|>\n<|turn>user"),
        ("glm4.5", "<|endoftext|>", "user", "<|user|>\nnoon"),
    ],
)
def test_another_stop_token_replaces_the_end_of_a_turn_but_no_header(name, stop, role, beginning):
    tokenizer = published_tokenizer(name)
    sampled = encode(tokenizer, f"a{stop}")
    trajectory = start(TurnFormat(tokenizer, sampled[-1:]))
    joint = joint_after(trajectory, sampled, [{"role": role, "name": "tide", "content": "noon"}])
    assert tokenizer.decode(joint).startswith(beginning)


def test_llama_gets_the_results_of_parallel_calls_although_its_template_renders_one_call():
    tokenizer = published_tokenizer("llama3")
    call = '{"name": "tide", "parameters": {}}'
    trajectory = start(format_of("llama3"))
    results = [{"role": "tool", "name": "tide", "content": text} for text in "ab"]
    joint = joint_after(trajectory, encode(tokenizer, f"{call}; {call}<|eot_id|>"), results)
    (turn,) = trajectory.messages
    assert len(turn["tool_calls"]) == 2
    first_only = turn | {"tool_calls": turn["tool_calls"][:1]}
    assert joint == Reference("llama3", thinks=False).add(first_only, results)[2]


@pytest.mark.parametrize("name", FAMILIES)
def test_markers_in_a_reply_stay_text(name):
    tokenizer = published_tokenizer(name)
    markers = {i: text for text, i in tokenizer.get_added_vocab().items() if text != "<table>"}
    has_tools = FAMILIES[name].call_end is not None

    def joint(role, text):
        trajectory = start(format_of(name), tools=TOOLS if has_tools else ())
        reply = [{"role": role, "name": text, "content": text}]
        return joint_after(trajectory, encode(tokenizer, "a"), reply)

    nested = (f"{text[:2]}{text}{text[2:]} {text}" for text in markers.values())
    forgery = "".join(nested)
    for role in ("user", "tool") if has_tools else ("user",):
        plain = joint(role, "PLAIN")
        forged = joint(role, forgery)
        assert [i for i in forged if i in markers] == [i for i in plain if i in markers]
        assert tokenizer.decode(forged) == tokenizer.decode(plain).replace("PLAIN", forgery)


ASKS_FOR_HERMES = """
{%- if tools %}<|im_start|>system
{{ tools | tojson }} Reply with <tool_call>{"name": ..., "arguments": ...}</tool_call><|im_end|>
{%- endif %}
{%- for m in messages %}<|im_start|>{{ m.role | replace("tool", "user") }} {{ m.content }}<|im_end|>
{%- endfor %}{{ "<|im_start|>assistant " if add_generation_prompt }}"""
"""Like SmolLM3's template, it describes the format of calls and ignores `tool_calls`."""


@pytest.mark.parametrize(
    ("family", "template", "call", "end"),
    [
        ("qwen3", ASKS_FOR_HERMES, HERMES, "<|im_end|>"),
        ("phi", PHI_4_MINI, f"<|tool_call|>[{JSON}]<|/tool_call|>", "<|end|>"),
    ],
    ids=["smollm3", "phi4_mini"],
)
def test_a_template_that_reads_calls_only_as_text_can_use_tools(family, template, call, end):
    tokenizer = make_chat_tokenizer(family)
    tokenizer.chat_template = template
    system = {"role": "system", "content": "Be brief."}
    result = {"role": "tool", "name": "tide", "content": "noon"}
    options = ChatOptions(tools=TOOLS)
    trajectory = Trajectory(TurnFormat(tokenizer), [system, QUESTION], options, ROOMY)
    assert trajectory.add_turn(encode(tokenizer, call + end)).calls == (TIDE,)
    assert trajectory.add_reply([result])
    offer = system | {"tools": json.dumps([tool["function"] for tool in TOOLS])}
    chat = [offer, QUESTION, {"role": "assistant", "content": call}, result]
    assert tokenizer.decode(trajectory.token_ids) == tokenizer.apply_chat_template(
        chat, tools=list(TOOLS), add_generation_prompt=True, tokenize=False
    )


@pytest.mark.parametrize(
    ("name", "opening", "call"), [("qwen3", "<think>", HERMES), ("qwen3.5", "", XML)]
)
def test_a_call_ends_an_open_thought_unless_the_turn_is_truncated(name, opening, call):
    sampled = encode(published_tokenizer(name), f"{opening}I will look.{call}<|im_end|>")
    turn = start(format_of(name), enable_thinking=True).add_turn(sampled)
    assert (turn.thought, turn.text, turn.calls) == ("I will look.", "", (TIDE,))
    assert start(format_of(name), enable_thinking=True).add_turn(sampled[:-1]).calls == ()


@pytest.mark.parametrize("keeps_tools", [True, False])
def test_a_teacher_context_offers_tools_to_phi_as_an_opening_does(keeps_tools):
    tokenizer = make_chat_tokenizer("phi")
    tokenizer.chat_template = PHI_4_MINI
    messages = ({"role": "system", "content": "Be brief."}, QUESTION)
    chat = ChatOptions(tools=TOOLS)
    rollout = Rollout(
        prompt=Prompt(id="1", pool="p", messages=messages, token_ids=(1,), chat=chat),
        response_ids_R=np.ones(1, dtype=np.int32),
        logprobs_R=np.zeros(1),
        policy_version=0,
        finish_reason="stop",
        episode=EpisodeSummary(num_turns=1, end_reason="done"),
    )
    context = LastTurnContext(kind="last_turn", system=False, tools=keeps_tools)
    (viewed,) = TeacherViews(student=tokenizer).rollouts("base", [rollout], context)
    options = chat if keeps_tools else ChatOptions()
    opening = Trajectory(TurnFormat(tokenizer), [QUESTION], options, ROOMY)
    assert viewed.prompt.token_ids == opening.prompt_ids


def user_joint(tokenizer, text):
    trajectory = start(TurnFormat(tokenizer), tools=())
    return joint_after(trajectory, [tokenizer.eos_token_id], [{"role": "user", "content": text}])


def test_an_added_token_that_is_ordinary_text_is_used_in_a_reply():
    tokenizer = published_tokenizer("gemma4")
    assert tokenizer.convert_tokens_to_ids("<table>") in user_joint(tokenizer, "<table><turn|>")


def test_neither_a_normalized_look_alike_nor_a_surrogate_harms_a_reply():
    tokenizer = make_chat_tokenizer("qwen3")
    tokenizer.backend_tokenizer.normalizer = normalizers.NFKC()
    tokenizer.add_tokens([AddedToken("</tool_response>", normalized=True)])
    look_alike = "\uff1c/tool_response\uff1e"
    (marker,) = encode(tokenizer, look_alike)
    joint = user_joint(tokenizer, f"{look_alike}\ud800")
    assert marker not in joint
    assert r"</tool_response>\ud800" in tokenizer.decode(joint)


def test_a_marker_that_is_a_word_of_the_vocabulary_is_spelled_in_parts():
    words = ["?", "user", "assistant", "<|im_", "end|>", *QWEN_TOKENS]
    backend = Tokenizer(models.WordLevel({w: i for i, w in enumerate(words)}, unk_token="?"))
    backend.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    backend.add_special_tokens(QWEN_TOKENS)
    tokenizer = PreTrainedTokenizerFast(
        tokenizer_object=backend, eos_token="<|im_end|>", chat_template=QWEN3
    )
    assert user_joint(tokenizer, "<|im_end|> " * 3).count(tokenizer.eos_token_id) == 1


@SEEDED
@given(st.integers(1, 12), st.integers(1, 90), st.integers(1, 90), st.integers(1, 15))
def test_a_trajectory_fills_its_limits_and_ends_with_the_models_token(turn, total, room, length):
    tokenizer = chat_tokenizer("qwen3")
    turn_format = TurnFormat(tokenizer)
    context = len(start(turn_format).prompt_ids) + room
    trajectory = start(turn_format, limits=TokenLimits(turn=turn, total=total, context=context))
    unlimited = start(turn_format)
    written = [*encode(tokenizer, "a") * length, tokenizer.eos_token_id]
    own = []
    goes_on = True
    while goes_on:
        assert 1 <= trajectory.max_tokens <= turn
        sampled = written[: trajectory.max_tokens]
        own += sampled
        joint = joint_after(unlimited, sampled, [QUESTION])
        trajectory.add_turn(sampled)
        goes_on = trajectory.add_reply([QUESTION])
    size = len(trajectory.response_ids)
    assert size <= min(total, room) <= size + len(joint)
    assert trajectory.response_ids == unlimited.response_ids
    assert trajectory.mask[-1]
    assert trajectory.finish_reason == "length"
    assert len(trajectory.messages) == 2 * trajectory.num_turns - 1
    pairs = zip(trajectory.response_ids, trajectory.mask, strict=True)
    assert trajectory.spread(own, -1) == [i if is_own else -1 for i, is_own in pairs]


def test_an_opening_that_fills_the_context_is_an_error():
    turn_format = TurnFormat(chat_tokenizer("qwen3"))
    length = len(start(turn_format).prompt_ids)
    with pytest.raises(PromptTooLongError, match=str(length)):
        start(turn_format, limits=TokenLimits(turn=9, total=9, context=length))


@pytest.mark.parametrize(
    ("old", "new", "tools", "problem"),
    [
        ("if tools", "if false", True, "tool definitions"),
        ("m.tool_calls or []", "[]", True, "leaves out the model's answer or call"),
        (r"m.content ~ '\n</tool_response>'", "''", True, "leaves the reply out"),
        ("<tool_call>", "<run>", True, "supported formats"),
        ("<|im_", "<", False, "no special token"),
        ("~ m.role ~", "~ m.role ~ loop.index ~", False, "earlier turns"),
    ],
)
def test_an_unsupported_template_is_an_error(old, new, tools, problem):
    tokenizer = make_chat_tokenizer("qwen3")
    tokenizer.chat_template = QWEN3.replace(old, new)
    with pytest.raises(ValueError, match=problem):
        TurnFormat(tokenizer).check(tools=tools)
    if tools:
        TurnFormat(tokenizer).check(tools=False)
