"""The recipes leave room for the thoughts and the long answers that their models write."""

import re

import pytest

from megadistill import Outcome
from megadistill.config import RunConfig, parse
from megadistill.recipes.pipeline.mixture.summary import NO_ANSWERS, MixtureSummary
from megadistill.recipes.pipeline.scores.measurement import Answer, Measurement
from tests.helpers.chat_templates import chat_tokenizer
from tests.helpers.tiny import CHAT_TEMPLATE, make_bpe_tokenizer
from tests.recipes.pipeline.simulation import LABEL_ROWS, LARGE, PROSE, Simulation, label
from tests.recipes.pipeline.test_mixture import sampled
from tests.recipes.pipeline.written_runs import request_of, trainer_pools

THOUGHT = " ".join(f"Step {n}." for n in range(40))
"""It is longer than the limit of an answer."""
UNANSWERED = [{"prompt": row["prompt"]} for row in LABEL_ROWS]


def thinker(prompt):
    return f"<think>{THOUGHT}</think>{label(prompt) or PROSE}"


def domain_rows(simulation):
    return trainer_pools(simulation.runs["conversations"])["domain"].train


@pytest.mark.integration
def test_a_specialist_that_thinks_teaches_its_thoughts_once_they_have_room(tmp_path, capsys):
    replies = {"specialist": thinker, "trained": thinker}
    simulation = Simulation.of(tmp_path, tokenizer=chat_tokenizer("qwen3"), replies=replies)
    assert simulation.recover("thought_tokens=20") == 2
    assert re.search(r"after 20 tokens on 12 of 12 .*thought_tokens=", capsys.readouterr().err)
    assert simulation.recover("thought_tokens=500") == 0
    for row in domain_rows(simulation):
        assert row.answer == label(request_of(row))
        assert row.answer_fields == {"reasoning_content": THOUGHT}
    metrics = Outcome.read(simulation.output).metrics
    for name in ("domain", "general_full"):
        assert metrics[name].figures["recovered"].value == 1


@pytest.mark.integration
def test_a_wordy_specialist_teaches_its_own_answers_and_gets_room_for_them(simulated):
    steps = THOUGHT[:150]
    simulated.replies["specialist"] = lambda prompt: f"{steps} So: {label(prompt)}"
    simulated.recover_until("evaluate")
    for row in domain_rows(simulated):
        assert row.answer == f"{steps} So: {label(request_of(row))}"
    assert MixtureSummary.read(simulated.output / "data").answer_tokens > 150


@pytest.mark.integration
def test_answers_that_do_not_end_are_not_trained_on(simulated, capsys):
    simulated.replies["specialist"] = lambda _: 2 * THOUGHT
    assert simulated.recover() == 2
    assert re.search(r"Only 0 .* 256 tokens.*answer_tokens=", capsys.readouterr().err)
    assert not simulated.runs


@pytest.mark.integration
def test_rows_without_answers_get_the_specialists(tmp_path):
    simulation = Simulation.of(tmp_path, UNANSWERED)
    assert simulation.recover() == 0
    assert all(row.answer == label(request_of(row)) for row in domain_rows(simulation))
    outcome = Outcome.read(simulation.output)
    assert NO_ANSWERS in outcome.caveats
    assert outcome.metrics["domain"].scope.startswith("Agreement with the specialist (exact match)")
    assert outcome.metrics["domain"].figures["recovered"].value == 1


@pytest.mark.integration
@pytest.mark.parametrize(("unanswered", "is_sampled"), [(40, False), (200, True)])
def test_the_specialist_answers_only_if_many_rows_have_no_answer(tmp_path, unanswered, is_sampled):
    rows = UNANSWERED[:unanswered] + LABEL_ROWS[unanswered:]
    simulation = Simulation.of(tmp_path, rows, replies={"specialist": lambda _: "label_9"})
    simulation.recover_until("evaluate", "abilities=[]")
    assert {row.answer == "label_9" for row in domain_rows(simulation)} == {is_sampled}


@pytest.mark.integration
def test_a_specialized_model_need_not_end_answers_that_the_test_cuts_short(tmp_path):
    answer = "the tide comes in and the tide goes out again, says log {}. " * 9
    rows = [
        {"prompt": f"Tell me of day {n}.", "answer": answer.format(*[n] * 9)} for n in range(60)
    ]
    simulation = Simulation.of(tmp_path, rows, replies={"trained": lambda _: answer})
    assert simulation.specialize("--method=sft", "--metric=token_f1") == 0
    assert Outcome.read(simulation.output).metrics["ended"].figures["sft"].value == 0


@pytest.mark.parametrize(("thinking", "room"), [("null", 300), ("false", 0)])
def test_sampled_responses_have_room_for_a_thought(tmp_path, dry_run, thinking, room):
    simulation = Simulation.of(tmp_path, tokenizer=chat_tokenizer("qwen3"))
    words = ("--method=camopd", "thought_tokens=600", f"enable_thinking={thinking}")
    configs, _ = dry_run(simulation.recover, *words)
    assert configs["conversations"]["rollout"]["max_tokens"] == 64 + room
    assert configs["rows"]["general_tokens"] == 32 + room


def test_the_user_sets_both_parts_of_the_limit(simulated, dry_run):
    configs, _ = dry_run(simulated.recover, "thought_tokens=500", "answer_tokens=40")
    for name in ("rows", "evaluate"):
        assert (configs[name]["thought_tokens"], configs[name]["answer_tokens"]) == (500, 40)


def test_the_run_has_room_for_long_thoughts(tmp_path, dry_run):
    shape = LARGE | {"max_position_embeddings": 65536}
    simulation = Simulation.of(tmp_path, shape=shape)
    words = ("--nodes=1", "--gpus=8", "cluster.gpu_type=h100", "max_tokens=12000")
    run = parse(RunConfig, dry_run(simulation.recover, *words)[0]["conversations"])
    assert run.algorithm.max_tokens >= run.data.max_prompt_tokens + 12_000


def test_a_bare_label_is_no_full_answer_however_long_its_thought():
    def answering(*texts):
        answers = tuple(Answer(id="", prompt="", text=text, ended=True) for text in texts)
        return Measurement(domain=(), general=answers)

    model = answering(f"<think>{THOUGHT}</think>label_1", f"<think>{THOUGHT}", thinker("Why?"))
    assert model.full_answers(answering(*[PROSE] * 3)) == [False, False, True]


@pytest.mark.parametrize(
    ("opening", "thought", "answer"),
    [
        ("", "<think>two and two make four</think>", "four"),
        ("<think>", "two and two make four</think>", "four"),
        ("", "<|channel>thought\ntwo and two make four<channel|>", "four"),
        ("", "", "four of them"),
    ],
)
def test_a_response_is_divided_into_the_tokens_of_its_thought_and_its_answer(
    opening, thought, answer
):
    special = ("<|end|>", "<|system|>", "<|user|>", "<|assistant|>", "<|channel>", "<channel|>")
    tokenizer = make_bpe_tokenizer(special, chat_template=CHAT_TEMPLATE, eos_token="<|end|>")
    thought_ids, answer_ids = (
        tokenizer.encode(text, add_special_tokens=False) for text in (thought, f"{answer}<|end|>")
    )
    prompt = f"<|assistant|>{opening}"
    response = sampled(tokenizer, f"{thought}{answer}<|end|>", ended=True, prompt=prompt)
    assert (response.thought_tokens, response.answer_tokens) == (len(thought_ids), len(answer_ids))
    if thought:
        assert sampled(
            tokenizer, thought.partition("four")[0], ended=False, prompt=prompt
        ).is_thinking
