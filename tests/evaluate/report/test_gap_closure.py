"""The closed fraction of a recovering branch's gap, and the warning when it does not move."""

import io
import math
import random
from pathlib import Path

import pytest
from rich.console import Console

from megadistill import Run
from megadistill.common.metrics import read_metrics
from megadistill.evaluate.report import status
from megadistill.evaluate.report.alarms import find_alarms, read_alarms
from megadistill.evaluate.report.gap_closure import Gap
from megadistill.evaluate.report.metric_history import History
from megadistill.evaluate.report.page import write_page
from megadistill.evaluate.report.stalls import is_stalled
from megadistill.launch.rundir import RunDir
from tests.evaluate.report.runs import make_run, write_rows
from tests.helpers.tiny import camopd_tree, make_config, raft_tree, sft_tree

RECORDED = Path(__file__).with_name("recorded")
HELDOUT = {
    "general": {"pool": "general", "teacher": "general"},
    "domain": {"pool": "medical", "teacher": "domain"},
}
PAPER = {
    "steps": 120,
    "precision": "fp32",
    "batch": {"size": 12},
    "optimizer": {"lr": 5e-7},
    "evaluate": {"every": 20, "heldout": HELDOUT},
}
GENERAL = {"pool": "general", "teacher": "general"}
DOMAIN = {"pool": "medical", "teacher": "domain"}
FLAT = [0.48, 0.475]
HEALTHY = [0.484, 0.224, 0.148, 0.122]


def config(**changes):
    return make_config(camopd_tree(**PAPER | changes))


def mopd(**branches):
    return {"algorithm": {"kind": "mopd", "branches": branches}}


def run_rows(general, domain=(), reverse=(), every_step=None, gap=None):
    """Return the metrics of CaMOPD's cycle, with these held-out KLs at steps 0, 20, 40 and so on."""
    rows = [{"step": 0, "branch": "start"}]
    for step in range(1, 121 if gap and not general else 20 * len(general) - 19):
        branch = "general" if step % 4 else "domain"
        row = {"step": step, "branch": branch, "learning_rate": 5e-7, "grad_norm": 3.0}
        if gap and branch == "general":
            row["general/gap"] = -gap(step)
        rows.append(row | (every_step or {}))
    curves = {"general/forward": general, "general/reverse": reverse, "domain/forward": domain}
    for name, values in curves.items():
        for row, value in zip(rows[::20], values, strict=False):
            row[f"heldout/{name}_kl"] = value
            row[f"heldout/{name}_kl_stderr"] = 0.02
    return rows


def stalls(run_config, rows):
    return [alarm for alarm in find_alarms(run_config, rows) if alarm.kind == "stalled"]


def steps(run_config, rows):
    return [(alarm.step, alarm.cleared_step) for alarm in stalls(run_config, rows)]


@pytest.mark.parametrize(
    ("start", "latest", "error", "progress", "movement", "expected"),
    [
        (0.48, 0.22, None, 1 / 6, 0.26, False),
        (0.48, 0.47, None, 1 / 6, 0.01, True),
        (0.48, 0.47, None, 0.02, 0.01, False),  # A long run may be slow.
        (0.48, 0.42, None, 1.0, 0.06, False),
        (0.48, 0.90, None, 0.02, 0.42, True),
        (0.10, 0.115, None, 1.0, 0.02, False),  # It is already as close as it can get.
        (0.10, 0.0995, None, 1.0, 0.02, False),
        (0.10, 0.0995, None, 1.0, 0.0005, True),
        (0.10, 0.30, None, 1.0, 0.2, True),
        (0.48, 0.47, 0.02, 0.1, 0.0, False),  # On-policy estimates come with an error.
        (0.48, 0.47, 0.02, 0.2, 0.0, True),
        (0.48, 0.47, 0.15, 0.2, 0.0, False),
        (0.48, 0.47, 0.15, 0.4, 0.0, True),
        (0.48, 0.47, 0.3, 1.0, 0.0, False),
        (0.10, 0.10, 0.02, 1.0, 0.0, False),
        (0.10, 0.25, 0.5, 1.0, 0.0, False),
    ],
)
def test_the_decision_allows_for_the_runs_length_a_small_gap_and_noise(
    start, latest, error, progress, movement, expected
):
    source = {"metric": "general"} if error is None else {"error": error}
    gap = Gap(step=20, start=start, latest=latest, **source)
    assert is_stalled(gap, progress=progress, movement=movement) == expected


@pytest.mark.parametrize(
    ("changes", "rows", "expected"),
    [
        ({}, run_rows(HEALTHY), []),
        ({}, run_rows(FLAT), [(20, None)]),
        ({}, run_rows([0.48, 0.47, 0.425, 0.40]), [(20, 60)]),
        ({}, run_rows([0.48, 0.2, 0.2, 0.6]), [(60, None)]),
        ({}, run_rows(FLAT, reverse=[0.6, 0.4]), []),
        ({}, run_rows([0.48, math.nan]), []),
        ({"optimizer": {"warmup_steps": 40}}, run_rows([0.48, 0.46, 0.3]), []),
        ({"optimizer": {"warmup_steps": 30}}, run_rows([0.48, 0.479]), [(20, None)]),
        ({"steps": 9000, "minutes": 5}, run_rows(FLAT, every_step={"progress": 0.2}), [(20, None)]),
        (mopd(general=GENERAL, domain=DOMAIN), run_rows(FLAT, [0.0, 0.01]), [(20, None)]),
        (mopd(general=GENERAL, domain=DOMAIN), run_rows(HEALTHY, [0.0, 0.05]), []),
        (mopd(general=GENERAL | {"role": "preserve"}, domain=DOMAIN | {"role": "preserve"}), run_rows(FLAT), []),
    ],
)  # fmt: skip
def test_a_run_warns_at_its_first_evaluation_that_shows_no_progress(changes, rows, expected):
    assert steps(config(**changes), rows) == expected


def test_runs_that_have_another_objective_do_not_warn():
    rows = run_rows([0.3, 0.5])
    fixed = mopd(
        general=GENERAL | {"fixed": {"share": 0.5, "loss": {"kind": "jsd"}}}, domain=DOMAIN
    )
    best = PAPER["evaluate"] | {"best": {"metrics": {"general/forward_kl": 1}}}
    rewards = {"rewards": {"short": {"kind": "custom", "import_path": "math:sqrt"}}}
    assert steps(config(**fixed), rows) == steps(config(evaluate=best), rows) == [(20, None)]
    assert not steps(config(**fixed, evaluate=best), rows)
    rewarded = mopd(general=GENERAL | rewards, domain=DOMAIN)
    assert not steps(config(**rewarded, batch={"size": 12, "responses": 2}), rows)
    for tree in (raft_tree(), sft_tree()):
        run_config = config(
            algorithm=tree["algorithm"],
            rollout=tree.get("rollout"),
            evaluate={"answers": {"general": GENERAL}},
        )
        assert not steps(run_config, rows)
        assert History(run_config, rows).gaps.lines() == [
            "Held-out KL at step 20: general 0.300 -> 0.500"
        ]


def test_progress_shows_the_likelihood_of_heldout_answers():
    run_config = config(evaluate={"answers": {"facts": {"pool": "medical"}}})
    rows = run_rows([0.3, 0.5])
    rows[0]["heldout/facts/nll"] = 2.5
    rows[20]["heldout/facts/nll"] = 0.4
    lines = History(run_config, rows).gaps.lines()
    assert lines == ["Held-out NLL at step 20: facts 2.500 -> 0.400"]


@pytest.mark.parametrize(
    ("changes", "rows", "cause", "setting"),
    [
        ({}, run_rows(FLAT), "5e-07 is too low.", "optimizer.lr that is 10 to 100 times higher"),
        ({"precision": "bf16"}, run_rows(FLAT), "so far 1.0e-05", "optimizer.rounding"),
        ({"precision": "bf16", "optimizer": {"rounding": "stochastic"}}, run_rows(FLAT), "too low.", "optimizer.lr"),
        ({}, run_rows([0.48, 0.9]), "too high", "optimizer.lr that is 3 to 10 times lower"),
        ({}, run_rows([0.48, 0.2, 0.47]), "too high, since the gap had", "optimizer.lr"),
        ({}, run_rows(FLAT, [0.0, 0.4]), "(domain) rose to 0.400", "optimizer.lr"),
        ({}, run_rows([0.48, 0.7], [0.4, 0.1]), "(domain) fell", "algorithm.general.scale"),
        ({}, run_rows(FLAT, every_step={"general/token_share": 0.04}), "only 3%", "algorithm.schedule"),
        ({}, run_rows(FLAT, every_step={"skipped": 1.0}), "15 of the branch's 15", "checks.max_spike"),
        ({}, run_rows(FLAT, every_step={"general/masked_fraction": 0.8}), "masked 80%", "algorithm.importance.kind"),
        ({"rollout": {"max_staleness": 4}}, run_rows(FLAT, every_step={"general/masked_fraction": 0.8}), "masked 80%", "rollout.max_staleness"),
        ({"rollout": {"temperature": 0.3}}, run_rows(FLAT, every_step={"general/masked_fraction": 0.8}), "masked 80%", "rollout.temperature=0.3"),
        ({"optimizer": {"clip_grad": 1e-6}}, run_rows(FLAT), "at most 1e-06", "optimizer.clip_grad"),
    ],
)  # fmt: skip
def test_the_warning_names_the_likely_cause_and_its_setting(changes, rows, cause, setting):
    (alarm,) = stalls(config(**changes), rows)
    assert cause in alarm.summary
    assert setting in alarm.advice


def test_a_teacher_that_is_the_student_warns_as_soon_as_that_is_known():
    same = config(student={"path": "cache:general"}, evaluate={})
    copy = run_rows([], gap=lambda _: 0.0, every_step={"general/gap_absolute": 0.0})
    cases = [(same, copy[:1], 0), (config(), run_rows([0.0]), 0), (config(evaluate={}), copy, 1)]
    for run_config, rows, step in cases:
        (alarm,) = stalls(run_config, rows)
        assert alarm.step == step
        assert "teachers.general.path" in str(alarm)


def noisy(curve, seed):
    """Add the noise of 12 responses per step, which is a fifth of the gap in the recorded runs."""
    generator = random.Random(seed)
    return lambda step: curve(step) * generator.gauss(1, 0.2)


def test_without_an_evaluation_the_noisy_on_policy_gap_decides():
    run_config = config(evaluate={})

    def warned(curve):
        runs = (run_rows([], gap=noisy(curve, seed)) for seed in range(10))
        return [step for rows in runs for step, _ in steps(run_config, rows[:49])]

    assert not warned(lambda step: 0.1 + 0.38 * math.exp(-step / 18))
    assert len(warned(lambda _: 0.48)) >= 8


def test_a_steady_gap_to_a_teacher_that_follows_the_student_is_no_stall():
    context = {"teacher_context": {"kind": "template", "text": "Be brief. {prompt}"}}
    branch = {"pool": "general", "teacher": "general", **context}
    rows = run_rows([], gap=lambda _: 0.48)
    for rate in (None, 0.01):
        teachers = {"general": camopd_tree()["student"] | {"ema_rate": rate}}
        run_config = config(teachers=teachers, evaluate={}, **mopd(general=branch))
        assert bool(stalls(run_config, rows)) == (rate is None)
        assert bool(History(run_config, rows).gaps.lines()) == (rate is None)


def test_the_on_policy_gap_stands_in_only_for_an_evaluation_that_comes_late():
    rows = run_rows([], gap=lambda _: 0.48)
    rows[0]["heldout/general/forward_kl"] = 0.48
    rows[120]["heldout/general/forward_kl"] = 0.3
    assert not steps(config(), rows)
    assert steps(config(evaluate={"every": 120, "heldout": HELDOUT}), rows) == [(25, 120)]


@pytest.mark.parametrize(
    "name",
    [
        "miniature_long/vanilla-s1",
        "miniature_rates/camopd-half-s1",
        "miniature_rates/vanilla-twice-s1",  # Its on-policy gap rises again.
        "miniature_roleplay/vanilla-s1",  # Its gap is small and noisy.
        "miniature_staleness/stale-s1",  # Its first steps have the smallest gaps.
    ],
)
def test_recorded_healthy_runs_do_not_warn_with_or_without_their_evaluations(name):
    run = RunDir(RECORDED / name)
    run_config = run.look_at_config()
    rows = read_metrics(run.metrics_file)
    unevaluated = [{k: v for k, v in row.items() if "heldout/" not in k} for row in rows]
    assert not stalls(run_config, rows)
    assert not stalls(run_config, unevaluated)
    before, after = (rows[index]["heldout/general/forward_kl"] for index in (0, -1))
    assert History(run_config, rows).gaps.current["general"].closed == 1 - after / before
    assert History(run_config, unevaluated).gaps.current["general"].metric is None


def test_every_view_shows_the_closed_gap_of_a_run_that_did_not_log_it(tmp_path):
    run = make_run(tmp_path / "run", camopd_tree(**PAPER))
    write_rows(run, run_rows(HEALTHY[:3], [0.0, 0.02, 0.03]))
    run.write_progress({"step": 40, "steps": 40, "done": True})
    consoles = [Console(file=io.StringIO(), width=500) for _ in range(2)]
    status.show(run, consoles[0])
    status.watch(run, consoles[1], interval_s=0, give_up_s=1)
    shown, watched = (console.file.getvalue() for console in consoles)
    page = write_page(run, tmp_path / "page.html").read_text().replace("&gt;", ">")
    line = "step 40: general 0.484 -> 0.148 (69% of the gap has closed), domain 0.000 -> 0.030"
    assert all(line in text for text in (shown, watched, page))
    assert "closed fraction of the held-out KL" in page
    lines = watched.splitlines()
    assert lines[1].endswith("step 0: general 0.484, domain 0.000")
    assert lines[21].startswith("step 20 ")
    assert "0.224 (54%" in lines[22]
    found = Run(run.path).status()
    assert found.heldout_kl == {"general": 0.148, "domain": 0.03}
    assert found.gap_closed == {"general": pytest.approx(0.694, abs=1e-3)}
    assert found in {found}


def test_the_status_labels_an_estimate_and_shows_its_warning(tmp_path):
    run = make_run(tmp_path / "run", camopd_tree(**PAPER | {"evaluate": {}}))
    write_rows(run, run_rows([], gap=lambda step: 0.5 if step < 4 else 0.49))
    console = Console(file=io.StringIO(), width=500)
    status.show(run, console)
    assert "On-policy KL at step 119: general 0.500 -> 0.490 (about 2%" in console.file.getvalue()
    (alarm,) = read_alarms(run)
    assert str(alarm) in console.file.getvalue()
    assert Run(run.path).status().warnings == (str(alarm),)
