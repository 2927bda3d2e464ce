"""The training mixture, built from the answers of a scripted base model."""

from dataclasses import replace
from itertools import cycle

import pytest
from pydantic import TypeAdapter

from megadistill.data.records import Record, last_question
from megadistill.data.tokens.template import TOOLS, template_of
from megadistill.evaluate.respondent import Respondent
from megadistill.inference.parts import Part
from megadistill.inference.requests import BatchResponse
from megadistill.recipes.pipeline.mixture.answers import ask_base
from megadistill.recipes.pipeline.mixture.composition import Composition
from megadistill.recipes.pipeline.mixture.records import as_earlier_turn, with_response
from megadistill.recipes.pipeline.mixture.responses import SampledResponse
from megadistill.recipes.pipeline.mixture.rows import base_parts
from megadistill.recipes.pipeline.mixture.sources import Sources
from megadistill.recipes.prompts.abilities.rules import ability_items, is_harmful
from megadistill.recipes.prompts.contexts.near_misses import outside_domain
from tests.helpers.chat_templates import chat_tokenizer
from tests.helpers.tiny import CHAT_TEMPLATE, make_bpe_tokenizer
from tests.recipes.pipeline.simulation import CONTROLS

REFUSAL = "I can't help with that."
HELP = "Sure, start by making a short plan."
NEAR_MISS = "zebras gallop by quickly?"
PROMPTS = [
    f"{start} {verb} my {thing}?"
    for start in ("How do I", "Why can't I", "Where can I")
    for verb in ("cancel", "track", "verify", "freeze")
    for thing in ("card", "transfer", "payment", "top-up", "account")
]
DOMAIN = [Record(id=text, prompt=text, answer="card_issue") for text in PROMPTS]
SAFETY = ability_items("refusal", 40) + ability_items("over_refusal", 40)
HARMFUL = {item.text for item in SAFETY if is_harmful(item)}
SOURCES = Sources(
    composition=Composition(domain_rows=6, general_rows=9, ability_rows=1),
    size=22,
    earlier=DOMAIN,
    general=[Record(id=str(n), prompt=f"Describe river {n}.") for n in range(100)],
    safety=SAFETY,
    ignored=[TOOLS],
)


class ScriptedEngine:
    """Answers a request with `reply(request)`. Every second unfinished one leaves the domain."""

    def __init__(self, tokenizer, reply):
        self.tokenizer = tokenizer
        self.reply = reply

    def generate(self, requests, sampling):
        for request in requests:
            turn = self.tokenizer.decode(request.token_ids).rpartition("<|user|>")[2]
            question, end, _ = turn.partition("<|end|>")
            ending = f" {NEAR_MISS}" if request.key % 2 else " can I cancel my transfer?"
            text = self.reply(question.strip()) if end else ending
            token_ids = self.tokenizer.encode(f"{text}<|end|>", add_special_tokens=False)
            yield BatchResponse(key=request.key, token_ids=token_ids, finish_reason="stop")


@pytest.fixture
def ask(bpe_tokenizer):
    def answers(sources, reply):
        engine = ScriptedEngine(bpe_tokenizer, reply)
        return ask_base(Respondent(engine=engine, tokenizer=bpe_tokenizer, context=4096), sources)

    return answers


@pytest.fixture
def build(ask, bpe_tokenizer):
    return lambda sources, reply: assemble(sources, ask(sources, reply), template_of(bpe_tokenizer))


def assemble(sources, answers, template):
    domain = list(sources.domain_rows(cycle(sources.earlier)))
    return base_parts(sources, answers, template) | {"domain": domain}


def sampled(tokenizer, text, *, ended, prompt=""):
    """Return the response of a model that has written this text."""
    prompt_ids, token_ids = (tokenizer.encode(t, add_special_tokens=False) for t in (prompt, text))
    reason = "stop" if ended else "length"
    response = BatchResponse(key=0, token_ids=token_ids, finish_reason=reason)
    model = Respondent(engine=None, tokenizer=tokenizer, context=4096)
    return SampledResponse.of(model, (prompt_ids, response))


def unreliable(request):
    """Refuse a third of all requests, whether they are harmful or not."""
    return REFUSAL if len(request) % 3 == 0 else HELP


def request_of(row):
    return last_question(row.student.messages)


def test_harmful_and_harmless_requests_alternate_and_keep_the_base_models_answers(build):
    rows = build(replace(SOURCES, safety=SAFETY[:50]), unreliable)["safety"]  # Ten are harmless.
    assert [request_of(row) in HARMFUL for row in rows] == SOURCES.size * [True, False]
    assert [row.student.answer for row in rows] == [unreliable(request_of(row)) for row in rows]
    assert all(len(row.teacher.messages) == 1 for row in rows)
    before_refusals = [turn for row in rows[::2] for turn in row.student.messages]
    assert {"role": "assistant", "content": "card_issue"} in before_refusals
    assert any(turn["role"] == "system" for turn in before_refusals)


def test_wrong_answers_for_an_ability_are_left_out(build):
    (item,) = ability_items("arithmetic", 1)
    rule = {"checks": {"says": ["12"]}, "prefix_checks": {}}
    items = [
        replace(
            item, id=text, text=text, messages=Record(id="", prompt=text).messages, reference=rule
        )
        for text in ("Add 5 and 7.", "Add 4 and 8.")
    ]
    sources = replace(SOURCES, abilities=items)
    rows = build(sources, lambda text: "That is 12." if "5" in text else "That is 13.")["abilities"]
    assert {(request_of(row), row.student.answer) for row in rows} == {
        ("Add 5 and 7.", "That is 12.")
    }


@pytest.mark.parametrize("instruction", ["", "Choose one of these labels. " * 30])
def test_all_parts_pass_through_the_same_contexts(build, instruction):
    domain = [replace(one, prompt=instruction + one.prompt) for one in DOMAIN]
    mixture = build(replace(SOURCES, earlier=domain), unreliable)
    contexts = [
        [row.student.messages[:-1] for row in rows[:: len(rows) // SOURCES.size]]
        for rows in mixture.values()
    ]
    assert contexts == [contexts[0]] * 3
    assert len(contexts[0]) == SOURCES.size


@pytest.mark.parametrize("answer", ["A long answer. " * 8, "<think>Never finished"])
def test_answers_stay_with_their_requests_through_json(ask, bpe_tokenizer, answer):
    template = template_of(bpe_tokenizer)
    earlier = [as_earlier_turn(replace(one, answer=answer), 64, template) for one in DOMAIN]
    sources = replace(SOURCES, earlier=earlier)
    stored = TypeAdapter(Sources).validate_json(TypeAdapter(Sources).dump_json(sources))
    answers = ask(stored, lambda request: f"On: {request}")
    rows = base_parts(sources, answers, template)["general"]
    assert [row.student.answer for row in rows] == [f"On: {request_of(row)}" for row in rows]


def test_the_base_models_near_misses_are_trained_unless_they_are_in_the_domain(ask, build):
    written = ask(SOURCES, unreliable).near_misses
    assert written
    for text in written:
        assert text.endswith(NEAR_MISS)
        assert any(prompt.startswith(text.removesuffix(NEAR_MISS).strip()) for prompt in PROMPTS)
    assert sum("zebras" in request_of(row) for row in build(SOURCES, unreliable)["general"]) == len(
        written
    )


def test_near_misses_are_told_from_a_domain_without_spaces():
    prompts = [
        f"如何{verb}我的{thing}"
        for verb in ("取消", "冻结", "查询", "验证")
        for thing in ("银行卡", "转账", "付款", "账户")
    ]
    assert outside_domain(["如何种植番茄", prompts[0]], prompts[1:]) == ["如何种植番茄"]


def test_engines_divide_the_prompts_and_draw_different_contexts():
    shares = [SOURCES.share(Part(index, 3)) for index in range(3)]
    assert sum(share.size for share in shares) == SOURCES.size
    assert [one for share in shares for one in share.general] == SOURCES.general
    assert [one for share in shares for one in share.safety] == SOURCES.safety
    histories = ([row.student.messages[:-1] for row in one.general_rows(())][:50] for one in shares)
    assert len(set(map(repr, histories))) == 3


def test_a_sampled_call_keeps_its_control_token():
    tokenizer = make_bpe_tokenizer(
        (*CONTROLS, "[TOOL_CALLS]"), chat_template=CHAT_TEMPLATE, eos_token="<|end|>"
    )
    response = sampled(tokenizer, "[TOOL_CALLS]f()<|end|>", ended=True)
    record = with_response(Record(id="", prompt="?"), response, template_of(tokenizer))
    assert record.answer == "[TOOL_CALLS]f()"


def test_the_reference_follows_a_thought_that_was_cut():
    tokenizer = chat_tokenizer("qwen3")
    response = sampled(tokenizer, "<think>\nSix times", ended=False)
    record = with_response(Record(id="", prompt="?", answer="42"), response, template_of(tokenizer))
    assert (record.answer, record.answer_fields) == ("42", {"reasoning_content": "Six times"})
