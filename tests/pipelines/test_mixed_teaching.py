"""The phases that teach mixed use and thinking, with a scripted teacher."""

import json
import re
from dataclasses import asdict

import pytest

from megadistill.config import parse
from megadistill.config.pipelines import RecoverConfig
from megadistill.data.pools import make_pools
from megadistill.data.sources import read_pool
from megadistill.data.tokens.tokenizer import load_tokenizer
from megadistill.pipelines import measuring
from megadistill.pipelines.recover.preview import describe_recovery
from tests.chat_templates import chat_tokenizer
from tests.fitting.chat_models import write_rows
from tests.pipelines.simulation import EmptyThought, Simulation, make_inputs, returned_path

FACTS = [
    {"id": f"f{n}", "prompt": f"What is the code of depot {n}?", "answer": f"Code {7000 + n}"}
    for n in range(80)
]
THOUGHT = "Let me recall this depot."


def write_answers(arguments, output, thoughts):
    """Answer as a teacher that knows only what it is told, and writes one kind of text."""
    tokenizer = load_tokenizer(arguments.model.served.path)
    thought = f"<think>{THOUGHT}</think>" if thoughts else ""
    responses = []
    for item in arguments.prompts["mixed"].items():
        code = re.search(r"7\d{3}|\Z", str(item.messages))[0]
        text = f"{thought}- Hello, I have good news for everyone who asked, so listen: **{code}**"
        token_ids = [*tokenizer.encode(text, add_special_tokens=False), tokenizer.eos_token_id]
        responses.append(asdict(measuring.as_response(tokenizer, [], token_ids, ended=True)))
    output.mkdir(parents=True, exist_ok=True)
    (output / measuring.RESULT).write_text(json.dumps({"mixed": responses}))


class Taught(Simulation):
    def _shard(self, shard, output):
        if shard.function is measuring.probe and "mixed" in shard.arguments.prompts:
            write_answers(shard.arguments, output, self.thoughts)
        else:
            super()._shard(shard, output)


def settings_of(inputs, tmp_path, **changes):
    source = {"kind": "file", "path": str(write_rows(tmp_path / "facts.jsonl", FACTS))}
    domain = {"source": source, "knowledge": True}
    return inputs | {"output": str(tmp_path / "out"), "domain": domain, "steps": 3} | changes


def records(run, pool):
    return list(read_pool(run.data.pools[pool]))


def test_each_way_is_a_candidate_and_no_asked_fact_is_taught(
    recover_settings, bpe_tokenizer, tmp_path
):
    mixed_use = {"ways": ["fixed", "on_policy", "camopd"], "prompts": 144}
    settings = settings_of(recover_settings, tmp_path, mixed_use=mixed_use)
    results = {"mixed": (0.8, 0.3), "mixed-on-policy": (0.8, 0.01)}
    simulation = Taught(settings, results, failing=("mixed-camopd",))
    findings = simulation.run()
    assert "mixed-on-policy" in returned_path(findings)
    assert len(findings.failures) == 1
    rerun = Taught(settings, results)
    assert not rerun.run().failures
    assert [name for name in rerun.started if name.startswith("mixed")] == ["mixed-camopd"]

    fixed, on_policy, camopd = (rerun.runs[f"mixed-{w}"] for w in ("fixed", "on-policy", "camopd"))
    assert fixed.student.path == on_policy.student.path == camopd.student.path
    assert fixed.rollout is None
    assert fixed.teachers[fixed.algorithm.branches["domain"].teacher].path == settings["specialist"]
    assert [name for name, one in on_policy.algorithm.branches.items() if one.samples] == ["mixed"]
    assert camopd.algorithm.schedule.order == ["mixed", "general", "mixed", "domain"]
    assert camopd.steps == 4
    pools = make_pools(on_policy.data, bpe_tokenizer, 0, ["mixed"], with_columns=["mixed"])
    assert all("Code 7" in str(one.columns["teacher"]) for one in pools["mixed"].draw(0, 24))

    taught = {int(re.search(r"7(\d{3})", one.answer)[1]) for one in records(fixed, "mixed")}
    held_out = [tmp_path / f"out/data/domain_{split}.jsonl" for split in ("validation", "test")]
    asked = {int(n) for file in held_out for n in re.findall(r"Code 7(\d{3})", file.read_text())}
    assert asked
    assert taught.isdisjoint(asked)


@pytest.mark.parametrize(
    ("changes", "thoughts", "is_taught"),
    [
        ({}, {}, True),
        ({"mixed_use": {"enabled": False}}, {}, False),
        ({"minutes": 600}, {}, False),
        ({"domain_thinking": False}, {"base": [40]}, False),
    ],
)
def test_facts_get_mixed_use_by_default_without_a_budget_or_thoughts(
    recover_settings, tmp_path, changes, thoughts, is_taught
):
    settings = settings_of(recover_settings, tmp_path, **changes)
    simulation = Taught(settings, {"mixed": (0.8, 0.01)}, thoughts=thoughts)
    assert ("mixed-fixed" in returned_path(simulation.run())) == is_taught
    assert ("mixed-hints" in simulation.started) == is_taught


def test_a_dry_run_says_how_to_teach_mixed_use_under_a_budget(recover_settings, tmp_path):
    settings = settings_of(recover_settings, tmp_path, minutes=1)
    assert "add --mixed-use" in " ".join(describe_recovery(parse(RecoverConfig, settings)))
    with pytest.raises(ValueError, match=r"mixed_use\.steps: found 10"):
        parse(RecoverConfig, settings | {"mixed_use": {"enabled": False, "steps": 10}})


@pytest.mark.extended
def test_a_teacher_that_fails_costs_only_the_branch(recover_settings, tmp_path):
    simulation = Simulation(settings_of(recover_settings, tmp_path, mixed_use={"prompts": 48}))
    findings = simulation.run()
    assert findings.returned == "recovered"
    assert "mixed-fixed" not in simulation.runs
    assert any("0 of the teacher's 16 answers" in caveat for caveat in findings.caveats)


@pytest.mark.parametrize(
    "family", ["qwen3", pytest.param("qwen3_forced", marks=pytest.mark.extended)]
)
def test_a_specialist_that_stopped_thinking_gets_thoughts_before_its_own_answers(tmp_path, family):
    inputs = make_inputs(tmp_path, chat_tokenizer(family))
    short_budget = {"minutes": 1, "domain_thinking": True} if family == "qwen3" else {}
    settings = settings_of(inputs, tmp_path, **short_budget)
    # Markers that are not special tokens make an empty thought this long.
    thoughts = {"base": [40], "specialist": [EmptyThought(10)]}
    simulation = Taught(settings, {"mixed": (0.8, 0.01)}, thoughts=thoughts)
    assert "mixed-fixed" in returned_path(simulation.run())
    run = simulation.runs["mixed-fixed"]
    assert "mixed" not in run.algorithm.branches
    assert "mixed-fixed-again" not in simulation.runs
    for one in records(run, "thinking"):
        assert one.answer_fields["reasoning_content"] == THOUGHT
        assert re.fullmatch(r"Code 7\d{3}", one.answer)

    def modes(pool):
        return {one.template_kwargs["enable_thinking"] for one in records(run, pool)}

    if family == "qwen3":
        assert list(map(modes, ("thinking", "domain", "general"))) == [
            {True},
            {False},
            {True, False},
        ]
    else:  # Nothing could tell the model when to answer directly.
        assert "domain" not in run.algorithm.branches


def test_the_specialist_is_taught_to_think_if_the_first_model_lacks_its_facts(tmp_path):
    settings = settings_of(make_inputs(tmp_path, chat_tokenizer("qwen3")), tmp_path)
    results = {"mixed": (0.6, 0.01), "mixed-fixed-again": (0.8, 0.02)}
    thoughts = {"base": [40], "specialist": [EmptyThought(10)]}
    simulation = Taught(settings, results, thoughts=thoughts)
    assert "mixed-fixed-again" in returned_path(simulation.run())
    first, second = simulation.runs["mixed-fixed"], simulation.runs["mixed-fixed-again"]
    assert first.student.path != second.student.path == settings["specialist"]
    assert (first.data, first.algorithm) == (second.data, second.algorithm)
    rerun = Taught(settings | {"max_domain_drop": 0.5}, results, thoughts=thoughts)
    assert "mixed-fixed-again" in returned_path(rerun.run())
    assert not rerun.started
