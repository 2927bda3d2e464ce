"""The mixed-use and thinking rows of a recovery's run, with a scripted teacher."""

import json
import re
import shutil
from dataclasses import dataclass

import pytest

from megadistill.config import parse
from megadistill.config.pipelines import RecoverConfig
from megadistill.data.sources import read_pool
from megadistill.recipes.pipeline.hardware.sites import PLAN
from megadistill.recipes.pipeline.mixture import answers
from megadistill.recipes.pipeline.sizing.plan import Plan
from megadistill.recipes.pipeline.stages import measuring
from megadistill.recipes.recover.preview import describe_recovery
from tests.helpers.chat_templates import chat_tokenizer
from tests.recipes.fit.chat_models import write_rows
from tests.recipes.pipeline.hinted_teacher import FACTS, REPLY, THOUGHT, write_taught_answers
from tests.recipes.pipeline.simulation import (
    EmptyThought,
    Simulation,
    StoppedError,
    make_inputs,
    on,
    returned_path,
)
from tests.recipes.pipeline.written_runs import trainer_pools

REWRITE = "Write a postcard that gives the code of depot {number}."
SCRIPTS = {"domain-answers": "Code 7{number:03}", "mixed-rewrites": REWRITE}
# Markers that are not special tokens make an empty thought this long.
STOPPED_THINKING = {"base": [40], "specialist": [EmptyThought(10)]}


@dataclass
class Taught(Simulation):
    """Also scripts the hinted teacher, the rewriter and a specialist that knows `FACTS`."""

    reply: str = REPLY

    def _shard(self, shard, output):
        arguments = shard.arguments
        if shard.function is answers.answer:
            write_taught_answers(arguments, output, self.thoughts, self.reply)
        elif shard.function is measuring.probe and arguments.prompts.keys() <= SCRIPTS.keys():
            ((name, prompts),) = arguments.prompts.items()
            texts = (SCRIPTS[name].format(number=depot_of(item)) for item in prompts.items())
            responses = [{"token_ids": [7, 8], "text": text, "ended": True} for text in texts]
            (output / measuring.RESULT).write_text(json.dumps({name: responses}))
        else:
            super()._shard(shard, output)


def settings_of(inputs, tmp_path, rows=FACTS, **changes):
    source = {"kind": "file", "path": str(write_rows(tmp_path / "facts.jsonl", rows))}
    domain = {"source": source, "knowledge": rows is FACTS}
    return inputs | {"output": str(tmp_path / "out"), "domain": domain, "steps": 4} | changes


def records(run, pool):
    return list(read_pool(run.data.pools[pool]))


def depot_of(row):
    return int(re.findall(r"depot (\d+)", str(row.messages))[-1])


def modes(run, pool):
    return {one.template_kwargs.get("enable_thinking") for one in records(run, pool)}


def test_each_way_is_a_candidate_and_no_asked_fact_is_taught(recover_settings, tmp_path):
    mixed_use = {"ways": ["fixed", "on_policy", "camopd"], "steps": 8, "learning_rate": 3e-6}
    settings = settings_of(recover_settings, tmp_path, mixed_use=mixed_use)
    results = {"conversations": (0.8, 0.3), "conversations-on-policy": (0.8, 0.01)}
    simulation = Taught(settings, results, failing=("conversations-camopd",))
    findings = simulation.run()
    assert "conversations-on-policy" in returned_path(findings)
    assert len(findings.failures) == 1
    rerun = Taught(settings, results)
    assert not rerun.run().failures
    assert rerun.built == ["conversations-camopd"]

    fixed, on_policy, camopd = rerun.runs.values()
    for run in (fixed, on_policy, camopd):
        assert "models/fit-" in run.student.path
        assert (run.steps, run.optimizer.lr) == (8, 3e-6)
        assert run.teachers[run.algorithm.branches["domain"].teacher].path == settings["specialist"]
        assert run.algorithm.branches["mixed"].samples == (run is not fixed)
        hints = [str(one.teacher_prompts) for one in trainer_pools(run)["mixed"].train]
        assert {"Code 7" in hint for hint in hints} == {run is not fixed}
    assert set(fixed.algorithm.branches) == {"general", "domain", "safety", "mixed"}
    assert camopd.algorithm.schedule.order == ["mixed", "general", "mixed", "domain"]

    rows = records(fixed, "mixed")
    assert all(one.answer == REPLY.format(code=7000 + depot_of(one)) for one in rows)
    assert not any("Code 7" in one.messages[-1]["content"] for one in rows)
    held_out = [tmp_path / f"out/data/domain_{split}.jsonl" for split in ("validation", "test")]
    asked = {int(n) for file in held_out for n in re.findall(r"Code 7(\d{3})", file.read_text())}
    assert asked
    assert asked.isdisjoint(map(depot_of, rows))


@pytest.mark.parametrize(
    ("changes", "thoughts", "hinted"),
    [
        ({}, {}, ["mixed"]),
        ({"mixed_use": {"enabled": False}}, {}, []),
        ({"minutes": 600}, {}, []),
        ({"domain_thinking": False}, {"base": [40]}, []),
    ],
)
def test_facts_get_mixed_use_by_default_without_a_budget_or_thoughts(
    recover_settings, tmp_path, changes, thoughts, hinted
):
    settings = settings_of(recover_settings, tmp_path, **changes)
    simulation = Simulation(settings, thoughts=thoughts, stop="mixture")
    with pytest.raises(StoppedError):
        simulation.run()
    assert list(simulation.workspace.decision(PLAN, Plan).mixture.hinted) == hinted


def test_a_dry_run_says_how_to_teach_mixed_use_under_a_budget(recover_settings, tmp_path):
    settings = settings_of(recover_settings, tmp_path, minutes=1)
    assert "add --mixed-use" in " ".join(describe_recovery(parse(RecoverConfig, settings)))
    with pytest.raises(ValueError, match=r"mixed_use\.steps: found 10"):
        parse(RecoverConfig, settings | {"mixed_use": {"enabled": False, "steps": 10}})


def test_another_rewriter_and_the_specialists_answers_make_mixed_rows(recover_settings, tmp_path):
    rewriter = str(shutil.copytree(recover_settings["base"], tmp_path / "rewriter"))
    rows = [{"prompt": f"What is the code of depot {n}?"} for n in range(200)]
    stages = {}
    simulation = Taught(
        settings_of(recover_settings, tmp_path, rows, mixed_use={"rewriter": rewriter}),
        on_stage=lambda stage: stages.setdefault(stage.name, stage),
    )
    simulation.run()
    assert stages["mixed-rewrites"].shards[0].arguments.model.served.path == rewriter
    mixed = trainer_pools(simulation.runs["conversations"])["mixed"].train
    assert all(one.answer == REPLY.format(code=7000 + depot_of(one)) for one in mixed)
    assert any(one.messages[-1]["content"] == REWRITE.format(number=depot_of(one)) for one in mixed)


def test_a_teacher_that_fails_costs_only_its_parts(tmp_path):
    inputs = make_inputs(tmp_path, chat_tokenizer("qwen3"))
    mixed_use = {"prompts": 48, "ways": ["on_policy", "fixed"]}
    settings = settings_of(inputs, tmp_path, mixed_use=mixed_use, minutes=1, **on(1, 8))
    simulation = Taught(settings, thoughts=STOPPED_THINKING, reply="No idea.")
    findings = simulation.run()
    assert "conversations" in returned_path(findings)
    (run,) = simulation.runs.values()
    assert set(run.algorithm.branches) == {"general", "domain", "safety"}
    assert modes(run, "domain") == {None}, "no other rows hold the domain with thinking on"
    assert sum("0 of the teacher's 16 answers" in caveat for caveat in findings.caveats) == 2
    assert len((tmp_path / "out/data/mixed-rejected.jsonl").read_text().splitlines()) == 32


@pytest.mark.parametrize(
    ("family", "changes"),
    [
        ("qwen3", {"minutes": 1}),
        ("qwen3_forced", on(1, 8)),
        pytest.param("qwen3", {"mixed_use": {"ways": ["camopd"]}}, marks=pytest.mark.extended),
    ],
)
def test_a_specialist_that_stopped_thinking_gets_thoughts_before_its_own_answers(
    tmp_path, family, changes
):
    settings = settings_of(make_inputs(tmp_path, chat_tokenizer(family)), tmp_path, **changes)
    simulation = Taught(settings, thoughts=STOPPED_THINKING)
    assert "conversations" in returned_path(simulation.run())
    (run,) = simulation.runs.values()
    assert run.student.path == settings["specialist"]
    thinking = trainer_pools(run)["thinking"].train
    assert {len(one.messages) > 1 for one in thinking} == {True, False}
    for one in thinking:
        assert one.answer_fields == {"reasoning_content": THOUGHT}
        assert one.answer == f"Code {7000 + depot_of(one)}"
    if "mixed_use" in changes:
        assert run.algorithm.schedule.order == ["mixed", "general", "thinking", "domain"]
    elif family == "qwen3":
        assert "mixed" not in run.algorithm.branches
        assert modes(run, "thinking") == {True}
        assert modes(run, "domain") == {False}
        assert modes(run, "general") == {True, False}
    else:  # Nothing could tell the model when to answer directly.
        assert "domain" not in run.algorithm.branches


def test_mixed_use_and_an_adapter_need_no_fit(recover_settings, tmp_path):
    settings = settings_of(
        recover_settings, tmp_path, method="average", mixed_use={}, adapter_rank=8
    )
    simulation = Taught(settings)
    assert simulation.run().adapter is not None
    assert "mixed" in simulation.runs["conversations"].algorithm.branches
    assert not simulation.fitted
    with pytest.raises(ValueError, match=r"mixed_use: .*camopd"):
        parse(RecoverConfig, settings | {"method": "camopd"})
