"""On GPUs, the base model writes the general prompts on which the default `recover` distills."""

import math
import re
from collections import Counter
from pathlib import Path

import pytest

from megadistill.config import load, parse
from megadistill.config.pipelines import RecoverConfig
from megadistill.config.prompts import PromptsConfig
from megadistill.pipelines.recover import conversation_run, generated_prompts, preview
from megadistill.pipelines.recover.fit_plan import make_plan
from tests.pipelines.simulation import on, returned_path

PACKAGED = 898
"""The packaged prompts that are within the length limit with the tests' tokenizer."""


@pytest.mark.all_rows
def test_both_runs_draw_each_generated_prompt_at_most_once(simulate_recover, monkeypatch):
    monkeypatch.setattr(conversation_run, "ON_POLICY_ROWS", 8)
    simulation, findings = simulate_recover(on(1, 1) | {"steps": 24}, num_prompts=565)
    sampling = load(PromptsConfig, simulation.workspace.config_file("general_prompts"))
    assert (sampling.model.path, sampling.count) == (simulation.settings["base"], 565)
    assert {Path(source.path).stem for source in sampling.exclude} == {
        "general_validation",
        "general_test",
    }
    pattern = r"up to ([\d.]+) passes over ([\d,]+) general prompts, and ([\d.]+) over (\d+)"
    reported = re.findall(pattern, " ".join(choice.reason for choice in findings.choices))
    for run, (passes, prompts, *domain) in zip(simulation.runs.values(), reported, strict=True):
        draws = {name: run.steps * rows for name, rows in run.algorithm.schedule.shares.items()}
        rows = Path(run.data.pools["general"].sources[0].path).read_text().splitlines()
        assert len(rows) == draws["general"]
        asked = Counter(n for row in rows for n in set(re.findall(r"ampled question (\d+)", row)))
        assert set(asked.values()) == {1}
        assert int(prompts.replace(",", "")) == 565 + PACKAGED
        # Generated and packaged prompts alternate.
        assert 0.7 * float(passes) < 2 * len(asked) / (565 + PACKAGED) <= float(passes) <= 1
        training_rows = (simulation.workspace.data / "domain_train.jsonl").read_text().count("\n")
        assert domain == [f"{draws['domain'] / training_rows:.2f}", str(training_rows)]


@pytest.mark.parametrize("fault", ["stage", "config"])
def test_the_packaged_prompts_are_used_if_none_can_be_generated(
    simulate_recover, monkeypatch, fault
):
    def reject(_):
        raise ValueError("against.path: has other token IDs")

    with monkeypatch.context() as patch:
        if fault == "config":
            patch.setattr(generated_prompts, "prompt_stages", reject)
        first, findings = simulate_recover(on(1, 1), failing=["general_prompts-choose"])
    assert returned_path(findings).endswith("distill/export")
    assert any("could not write general prompts" in caveat for caveat in findings.caveats)
    assert any(f"over {PACKAGED} general" in choice.reason for choice in findings.choices)
    second, _ = simulate_recover(on(1, 1))
    assert (second.started, second.titles) == ([], first.titles)


def test_the_fit_is_validated_before_prompts_are_written(simulate_recover):
    simulation, _ = simulate_recover(on(1, 1))
    order = ["measure", "general_prompts-choose", "mixture", "conversations"]
    order += ["validate-conversations", "distill"]
    assert [name for name in simulation.started if name in order] == order


def test_no_prompts_are_written_if_nothing_was_lost(simulate_recover):
    simulation, findings = simulate_recover(on(1, 1), results={"specialist": (0.8, 0.0)})
    assert "lost no measurable" in findings.verdict
    assert not [name for name in simulation.started if name.startswith("general_prompts")]


@pytest.mark.parametrize("stage", ["mixture", "conversations", "validate-conversations"])
def test_the_validated_fit_is_returned_if_its_distillation_fails(simulate_recover, stage):
    _, findings = simulate_recover(on(1, 1), failing=[stage], results={"fit-1": (0.8, 0.05)})
    assert "fit-1" in returned_path(findings)
    assert [stage in failure for failure in findings.failures] == [True]
    retry, findings = simulate_recover(on(1, 1), results={"fit-1": (0.8, 0.05)})
    assert (retry.started[0], findings.failures) == (stage, ())


def test_prompts_are_planned_only_if_they_are_worth_their_time(recover_settings, tmp_path):
    tree = recover_settings | on(1, 1) | {"output": str(tmp_path / "out")}
    context = preview._context(parse(RecoverConfig, tree))

    def planned(**settings):
        plan = make_plan(parse(RecoverConfig, tree | settings), context, 0.0)
        assert ("prompts" in plan.seconds) == bool(plan.prompts)
        return plan.prompts

    assert planned() == math.ceil(120 * 128 * 10 / 21) - PACKAGED
    own = {"kind": "packaged", "name": "medical"}
    assert planned(minutes=10) == planned(steps=5) == 0
    assert planned(method="fit") == planned(general=own) == 0
