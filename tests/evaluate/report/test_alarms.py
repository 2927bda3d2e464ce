"""Warnings about a degraded domain and about responses that do not end."""

import io
from pathlib import Path

import pytest
from rich.console import Console

from megadistill import Run, run_here
from megadistill.evaluate.report import status
from megadistill.evaluate.report.alarms import find_alarms, news, read_alarms
from megadistill.evaluate.report.page import write_page
from megadistill.launch.rundir import RunDir
from tests.evaluate.report.runs import make_run, write_rows
from tests.helpers.tiny import camopd_tree, make_config, raft_tree, sft_tree

RECORDED = Path(__file__).with_name("recorded")
SIZES = {"batch": {"size": 24}, "rollout": {"max_tokens": 48}}
AVERAGE = {"student": {"path": "cache:average"}}
EVALUATE = {
    "heldout": {
        "domain": {"pool": "medical", "teacher": "domain"},
        "drift": {"pool": "general", "teacher": "domain"},
    },
    "answers": {"labels": {"pool": "medical"}, "chat": {"pool": "general"}},
}


def config(**changes):
    return make_config(camopd_tree(**SIZES | {"evaluate": EVALUATE} | changes))


def sampled(step, branch="domain", gap=0.0, capped=0.0, tokens=6.0):
    values = {"gap": gap, "capped_fraction": capped, "response_tokens": tokens}
    return {"step": step, "branch": branch} | {f"{branch}/{k}": v for k, v in values.items()}


def curve(key, *values, error=0.005):
    key = f"heldout/{key}"
    return [{"step": 5 * n, key: v, f"{key}_stderr": error} for n, v in enumerate(values)]


def found(run_config, rows):
    return [(a.kind, a.branch, a.step, a.cleared_step) for a in find_alarms(run_config, rows)]


@pytest.mark.parametrize(
    ("name", "kinds"),
    [
        ("miniature_rates/camopd-twice-s2", ["domain"]),
        ("miniature_rates/camopd-same-s0", []),
        ("miniature/without-decoupling-s1", []),  # Four domain responses per step.
        ("miniature_roleplay/vanilla-s0", []),  # General truncation goes from 50% to 100%.
        ("miniature_three_teachers/decoupled-s0", []),  # It starts from a weight average.
        ("miniature_raft/raft-original-s1", []),  # Truncation swings between 0% and 100%.
    ],
)
def test_of_the_recorded_runs_only_a_damaged_one_warns(name, kinds):
    assert [alarm.kind for alarm in read_alarms(RunDir(RECORDED / name))] == kinds


@pytest.mark.parametrize(
    ("rows", "warns"),
    [
        (curve("domain/forward_kl", 0.0, 0.1), False),
        (curve("domain/forward_kl", 0.0, 0.3), True),
        (curve("domain/forward_kl", 0.0, 0.3, error=0.2), False),
        (curve("domain/forward_kl", 0.9, 0.5), False),
        (curve("drift/forward_kl", 0.0, 0.9), False),
        (curve("labels/nll", 2.5, 2.7), False),
        (curve("labels/nll", 0.1, 0.6), True),
        (curve("chat/nll", 0.1, 0.6), False),
    ],
)
def test_only_a_clear_rise_of_the_domains_own_heldout_metrics_warns(rows, warns):
    assert found(config(), rows) == [("domain", "domain", 5, None)] * warns


def test_a_warning_clears_well_below_its_threshold_and_can_return():
    rows = curve("domain/forward_kl", 0.0, 0.3, 0.11, 0.13, 0.05, 0.05, 0.4)
    logged = [news(find_alarms(config(), rows[: n + 1]), row["step"]) for n, row in enumerate(rows)]
    assert [len(lines) for lines in logged] == [0, 1, 0, 0, 1, 0, 1]
    assert "0.00 to 0.30" in logged[1][0]
    assert "optimizer.lr" in logged[1][0]
    assert found(config(), rows[:6]) == [("domain", "domain", 5, 20)]
    assert found(config(), rows) == [("domain", "domain", 30, None)]


@pytest.mark.parametrize(
    ("changes", "gaps", "step"),
    [
        ({}, [-0.9, -0.8], 8),  # The damage was done before the branch's first turn.
        ({}, [-0.02, -0.9, -0.05], None),
        (AVERAGE, [-0.9, -1.3, -1.2, -0.4], None),
        (AVERAGE, [-0.2, -1.3, -1.2], 12),
    ],
)
def test_without_an_evaluation_a_lasting_drop_of_the_gap_warns(changes, gaps, step):
    rows = [sampled(4 * n, gap=gap) for n, gap in enumerate(gaps, 1)]
    expected = [("domain", "domain", step, None)] if step else []
    assert found(config(evaluate={}, **changes), rows) == expected


@pytest.mark.parametrize(
    ("changes", "branch", "later", "warns"),
    [
        ({}, "domain", {"capped": 0.9}, True),
        ({}, "domain", {"capped": 0.2}, False),
        ({}, "domain", {"tokens": 30.0}, True),
        ({}, "general", {"capped": 1.0, "tokens": 48.0, "gap": -0.1}, False),
        ({}, "general", {"capped": 1.0, "tokens": 48.0, "gap": -2.0}, True),
        ({"rollout": {"max_tokens": 4096}}, "general", {"capped": 0.6, "gap": -0.1}, True),
        ({"rollout": {"max_tokens": 4096}}, "general", {"tokens": 400.0, "gap": -0.1}, False),
        ({"algorithm": raft_tree()["algorithm"]}, "domain", {"capped": 0.9}, True),
    ],
)
def test_longer_responses_warn_unless_they_are_the_recovery(changes, branch, later, warns):
    rows = [sampled(1, branch, gap=-0.5), sampled(2, branch, **later)]
    assert found(config(**changes), rows) == [("ending", branch, 2, None)] * warns


def test_stopped_loops_count_as_responses_that_do_not_end():
    rows = [sampled(1), sampled(2, capped=0.25)]
    stopping = config(rollout={"max_tokens": 48, "stop_loops": True})
    assert not found(stopping, rows)
    rows[1]["domain/loop_fraction"] = 0.25
    (alarm,) = find_alarms(stopping, rows)
    assert "loop went from 0% to 50%" in alarm.evidence


def test_a_recovering_student_may_outgrow_the_prefix_that_it_trains_on():
    rows = [sampled(1, "general"), sampled(2, "general", capped=1.0)]
    algorithm = camopd_tree()["algorithm"] | {"tokens": {"kind": "prefix", "tokens": 2048}}
    assert found(config(rollout={"max_tokens": 2048}), rows)
    assert not found(config(rollout={"max_tokens": 2048}, algorithm=algorithm), rows)


def test_a_lucky_first_step_of_few_responses_is_no_baseline():
    rows = [sampled(1), *(sampled(step, capped=0.5) for step in range(2, 20))]
    assert not found(config(batch={"size": 2}), rows)
    assert found(config(), rows) == [("ending", "domain", 2, None)]


def test_the_specialists_own_responses_are_the_baseline_before_its_first_turn():
    start = {"step": 0, "texts/domain/truncated": 0.0, "texts/domain/tokens": 5.0}
    rows = [start, sampled(4, capped=1.0, tokens=48.0)]
    (alarm,) = find_alarms(config(), rows)
    assert (alarm.kind, alarm.step) == ("ending", 4)
    assert "0% to 100%" in alarm.evidence
    assert "5 to 48" in alarm.evidence
    assert not found(config(**AVERAGE), rows)
    assert not found(config(), [start | {"texts/domain/truncated": 0.9}, rows[1]])


def test_sft_has_no_preserved_domain():
    sft = make_config(sft_tree(evaluate={"answers": EVALUATE["answers"]}))
    assert not found(sft, curve("labels/nll", 1.0, 4.0))


def test_every_view_of_a_finished_run_shows_its_warning(tmp_path, capfd):
    run = make_run(tmp_path / "run", camopd_tree(evaluate=EVALUATE))
    write_rows(run, curve("domain/forward_kl", 0.0, 0.77))
    run.write_progress({"step": 4, "steps": 4, "done": True})
    shown, watched = (Console(file=io.StringIO(), width=500) for _ in range(2))
    status.show(run, shown)
    status.watch(run, watched, interval_s=0, give_up_s=1)
    (warning,) = Run(run.path).status().warnings
    assert "0.77" in warning
    assert warning in shown.file.getvalue()
    assert watched.file.getvalue().count(warning) == 1
    assert warning in write_page(run, tmp_path / "page.html").read_text()
    assert run_here(run.path, check=False) == 0
    assert "0.77" in capfd.readouterr().out.splitlines()[-1]

    write_rows(run, curve("domain/forward_kl", 0.0, 0.77, 0.01))
    assert Run(run.path).status().warnings == ()


def test_damaged_metrics_do_not_hide_the_state(tmp_path):
    run = make_run(tmp_path / "run")
    write_rows(run, [{"step": 3, "loss": "high"}])
    assert "'high'" in Run(run.path).status().warnings[0]


def test_long_responses_that_the_first_step_carried_over_raise_no_warning():
    def kinds(capped, **rollout):
        rows = [sampled(4), sampled(8, capped=capped)]
        return [kind for kind, *_ in found(config(rollout={"max_tokens": 48, **rollout}), rows)]

    carrying = {"tail": "carry", "carry": {"after": 0.5}}
    assert kinds(0.5) == ["ending"]
    assert kinds(0.5, **carrying) == []
    assert kinds(1.0, **carrying) == ["ending"]


def test_skipped_steps_are_shown_by_branch_and_warn_when_they_are_frequent(tmp_path):
    rows = [
        {"step": step, "branch": "general" if step % 4 else "domain"}
        | ({"skipped": 1.0} if step in (1, 4, 8, 16, 20, 28) else {})
        for step in range(1, 81)
    ]
    assert found(config(), rows[:27]) == []
    assert found(config(), rows) == [("skipped", "domain", 28, 80)]
    run = make_run(tmp_path / "run", camopd_tree())
    write_rows(run, rows[:28])
    console = Console(file=io.StringIO(), width=500)
    status.show(run, console)
    for text in (console.file.getvalue(), write_page(run, tmp_path / "page.html").read_text()):
        assert "general skipped 1 of its 21" in text
        assert "domain skipped 5 of its 7" in text
    assert "5 of its last 7" in Run(run.path).status().warnings[0]
