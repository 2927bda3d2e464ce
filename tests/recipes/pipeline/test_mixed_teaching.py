"""The mixed-use and thinking rows of a recovery's run, with a scripted teacher."""

import re

import pytest

from megadistill import Outcome
from megadistill.config import RecoverConfig, parse
from megadistill.recipes.pipeline.mixture.files import ONLY_THOUGHTS
from megadistill.recipes.pipeline.mixture.summary import MixtureSummary
from tests.helpers.chat_templates import chat_tokenizer
from tests.recipes.pipeline.depots import (
    KNOWLEDGE,
    REPLY,
    THOUGHT,
    depot_of,
    hinted,
    simulation_of_facts,
    specialist,
    with_thought,
)
from tests.recipes.pipeline.simulation import copy_model, last_request
from tests.recipes.pipeline.written_runs import modes_of, request_of, rows_of, trainer_pools

REWRITE = "Write a postcard that gives the code of depot {number}."
QUICK = (KNOWLEDGE, "abilities=[]")


def is_mixed(row):
    return row.answer == REPLY.format(code=7000 + depot_of(row))


def caveats_of(simulation):
    return MixtureSummary.read(simulation.output / "data").caveats


@pytest.mark.integration
def test_facts_are_trained_in_tasks_too_but_not_those_of_the_test(tmp_path):
    simulation = simulation_of_facts(tmp_path)
    simulation.recover_until("evaluate", *QUICK)
    rows = trainer_pools(simulation.runs["conversations"])["domain"].train
    mixed = [row for row in rows if is_mixed(row)]
    assert (len(mixed), len(rows)) == (4 * 6, 4 * 16)
    assert not any("Code 7" in request_of(row) for row in mixed)
    test = (simulation.output / "data" / "test.jsonl").read_text()
    asked = set(map(int, re.findall(r"Code 7(\d{3})", test)))
    assert asked
    assert asked.isdisjoint(map(depot_of, mixed))


@pytest.mark.integration
def test_each_way_has_a_run_and_the_first_is_returned(tmp_path):
    simulation = simulation_of_facts(tmp_path)
    settings = "mixed_use={ways: [fixed, on_policy, camopd], steps: 8, learning_rate: 3.0e-6}"
    simulation.recover_until("conversations-camopd", *QUICK, settings)
    assert simulation.recover(*QUICK, settings) == 0
    assert simulation.started == ["conversations-camopd", "evaluate"]
    outcome = Outcome.read(simulation.output)
    paths = {one.name: one.path for one in outcome.candidates}
    assert list(paths)[2:] == ["recovered", "recovered-on_policy", "recovered-camopd"]
    assert paths[outcome.returned].endswith("runs/conversations/export")

    fixed, _, camopd = simulation.runs.values()
    for run in simulation.runs.values():
        assert run.student.path == str(simulation.inputs / "specialist")
        assert (run.steps, run.optimizer.lr) == (8, 3e-6)
        assert run.algorithm.branches["mixed"].samples == (run is not fixed)
        hints = [str(one.teacher_prompts) for one in trainer_pools(run)["mixed"].train]
        assert {"Code 7" in hint for hint in hints} == {run is not fixed}
    assert camopd.algorithm.schedule.order == ["mixed", "general", "mixed", "domain"]


@pytest.mark.parametrize(
    ("words", "family", "parts"),
    [
        ([], None, {"mixed_prompts"}),
        (["--no-mixed-use"], None, set()),
        (["--minutes=600"], None, set()),
        (["--method=average", "--mixed-use"], None, {"mixed_prompts"}),
        ([], "qwen3", {"thinking_prompts"}),
        (["domain_thinking=false"], "qwen3", set()),
        (["enable_thinking=false"], "qwen3", {"mixed_prompts"}),
    ],
)
def test_facts_get_mixed_use_by_default_without_a_time_limit_or_thoughts(
    tmp_path, dry_run, words, family, parts
):
    simulation = simulation_of_facts(tmp_path, tokenizer=family and chat_tokenizer(family))
    configs, _ = dry_run(simulation.recover, KNOWLEDGE, *words)
    assert configs["rows"].keys() & {"mixed_prompts", "thinking_prompts"} == parts


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"mixed_use": {"enabled": False, "steps": 10}}, r"mixed_use\.steps: found 10"),
        ({"mixed_use": {}, "method": "camopd"}, "mixed_use: .*camopd"),
    ],
)
def test_settings_that_rule_out_mixed_use_are_rejected(settings, message):
    with pytest.raises(ValueError, match=message):
        parse(RecoverConfig, {"base": "a", "specialist": "b", "output": "c"} | settings)


@pytest.mark.integration
def test_another_rewriter_and_the_specialists_answers_make_mixed_rows(tmp_path):
    def rewriter(prompt):
        return REWRITE.format(number=re.findall(r"depot (\d+)", last_request(prompt))[-1])

    rows = [{"prompt": f"What is the code of depot {n}?"} for n in range(200)]
    simulation = simulation_of_facts(tmp_path, rows, rewriter=rewriter)
    copy_model(simulation.inputs / "base", tmp_path / "rewriter")
    words = (f"mixed_use.rewriter={tmp_path / 'rewriter'}", "abilities=[]", "steps=8")
    simulation.recover_until("evaluate", *words)
    rows = trainer_pools(simulation.runs["conversations"])["domain"].train
    mixed = list(filter(is_mixed, rows))
    assert len(mixed) == 8 * 6
    assert any(request_of(row) == REWRITE.format(number=depot_of(row)) for row in mixed)


@pytest.mark.integration
def test_a_teacher_that_fails_costs_only_its_parts(tmp_path):
    base = with_thought(lambda _: "No idea.")
    simulation = simulation_of_facts(tmp_path, tokenizer=chat_tokenizer("qwen3"), base=base)
    simulation.recover_until("evaluate", *QUICK, "mixed_use.prompts=48")
    rows = trainer_pools(simulation.runs["conversations"])["domain"].train
    assert all(row.answer == f"Code {7000 + depot_of(row)}" for row in rows)
    assert modes_of(rows) == {None}, "no other rows hold the domain with thinking on"
    assert sum("only 0 of the teacher's" in caveat for caveat in caveats_of(simulation)) == 2
    assert rows_of(simulation.output / "data" / "mixed-rejected.jsonl")


@pytest.mark.integration
@pytest.mark.parametrize("family", ["qwen3", "qwen3_forced"])
def test_a_specialist_that_stopped_thinking_gets_thoughts_before_its_own_answers(tmp_path, family):
    is_forced = family == "qwen3_forced"
    simulation = simulation_of_facts(
        tmp_path,
        tokenizer=chat_tokenizer(family),
        base=with_thought(hinted),
        specialist=lambda prompt: "</think>" * is_forced + specialist(prompt),
    )
    simulation.recover_until("evaluate", *QUICK)
    pools = trainer_pools(simulation.runs["conversations"])
    rows = pools["domain"].train
    thinking = [row for row in rows if row.answer_fields == {"reasoning_content": THOUGHT}]
    assert all(row.answer == f"Code {7000 + depot_of(row)}" for row in rows)
    assert {len(row.messages) > 1 for row in thinking} == {True, False}
    assert (ONLY_THOUGHTS in caveats_of(simulation)) == is_forced
    if is_forced:  # Nothing could tell the model when to answer directly.
        assert len(thinking) == len(rows)
    else:
        assert (len(thinking), modes_of(thinking)) == (4 * 4, {True})
        assert modes_of(row for row in rows if not row.answer_fields) == {False}
        assert modes_of(pools["general"].train) >= {True, False}
