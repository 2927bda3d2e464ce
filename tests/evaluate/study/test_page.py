"""What a study says of runs that are finished, and of those that are not."""

import json
import re
from pathlib import Path

import numpy as np
import pytest

from megadistill.config import StudyConfig
from megadistill.config.study import cell_name
from megadistill.evaluate.study import results
from megadistill.evaluate.study.page import curves, write_study
from megadistill.launch.rundir import RunDir
from tests.evaluate.report.runs import step_row, write_rows
from tests.evaluate.study.made import STEPS, TRADE, finish_run, make_study

pytestmark = pytest.mark.integration

MEANS = {"vanilla-low": (0.40, 0.02), "vanilla-high": (0.30, 0.10), "camopd-low": (0.2, 0.05)}
"""The fourth cell is not finished."""


@pytest.fixture
def study(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> tuple[Path, StudyConfig]:
    """Its runs get no pages of their own, which take a second each."""
    monkeypatch.setattr("megadistill.evaluate.study.page.page_of", lambda run: run.path.name)
    config = make_study(tmp_path, tuned="lr")
    root = tmp_path / "runs" / "small"
    for name, (levels, seed) in config.runs().items():
        cell = cell_name(levels)
        if cell in MEANS and (cell, seed) != ("vanilla-high", 1):
            finish_run(RunDir(root / "runs" / name), seed, *MEANS[cell])
    return root, config


def test_the_table_shows_means_significance_tests_and_unfinished_cells(
    study: tuple[Path, StudyConfig],
) -> None:
    cells = results.read_cells(*study)
    frame = results.table_of(cells, study[1]).frame.set_index(["benchmark", "system"])
    general = frame.loc[TRADE[0]]
    values = cells[0].values[TRADE[0]]
    assert general.score["vanilla-low"] == pytest.approx(values.mean())
    assert general.low["vanilla-low"] < values.mean() < general.high["vanilla-low"]
    assert general.remark["vanilla-high"] == "1 of 2 runs"
    assert general.remark["camopd-high"] == "0 of 2 runs"
    assert np.isnan(general.score["camopd-high"])
    assert general["mark"]["camopd-low"] == "+"
    assert frame.loc[TRADE[1]]["mark"]["camopd-low"] == "-"
    assert np.isnan(general.p_adjusted[results.START])


@pytest.mark.parametrize(
    ("content", "problem"),
    [
        ("[[", ".*JSON"),
        ('{"a/nll": [1, NaN]}', "a/nll: .*NaN"),
        ('{"a/nll": ["x"]}', ".*a/nll.0: .*'x'"),
        ('{"a/nll": []}', "(damaged|corrupt).*a/nll: "),
        ("{}", r"general/forward_kl: \D*0\D+12 .*000000\.json"),
        ('{"general/forward_kl": [1]}', r"general/forward_kl: \D*1\D+12\b"),
    ],
)
def test_invalid_heldout_files_are_reported(
    study: tuple[Path, StudyConfig], content: str, problem: str
) -> None:
    file = results.read_cells(*study)[0].runs[0].heldout_file(STEPS)
    file.write_text(content)
    with pytest.raises(ValueError, match=f"{file}: {problem}"):
        write_study(*study)


def test_seeds_evaluated_on_different_texts_are_rejected(study: tuple[Path, StudyConfig]) -> None:
    finish_run(RunDir(study[0] / "runs/vanilla-low-s1"), 1, 0.4, 0.1, num_texts=9)
    with pytest.raises(ValueError, match=r"low-s1: .* 9\D+12 .*low-s0"):
        write_study(*study)


def test_no_interval_reaches_below_zero(study: tuple[Path, StudyConfig]) -> None:
    finish_run(RunDir(study[0] / "runs/vanilla-low-s1"), 1, 0.4, 0.9)
    frame = results.table_of(results.read_cells(*study), study[1]).frame
    assert frame.low.min() == 0


def test_the_best_level_of_the_tuned_factor_is_chosen_per_method(
    study: tuple[Path, StudyConfig],
) -> None:
    root, config = study
    chosen = results.tuned(results.read_cells(root, config), config)
    assert [cell.name for cell in chosen] == ["vanilla-high", "camopd-low"]


def test_the_page_links_every_number_to_its_runs(tmp_path: Path) -> None:
    config = make_study(tmp_path, seeds=[0], tuned="lr")
    root = tmp_path / "runs" / "small"
    for name in ("vanilla-low", "camopd-low"):
        finish_run(RunDir(root / "runs" / f"{name}-s0"), 0, *MEANS[name])
    assert "| vanilla-low |" in write_study(root, config)
    page = (root / "report/study.html").read_text()
    assert "2 of 4 runs" in page
    assert "0 of 1 runs" in page
    links = set(re.findall(r'<a href="([^"]+)"', page))
    assert {link for link in links if link.startswith("..")} == {
        f"../runs/{name}-s0/report/report.html" for name in ("vanilla-low", "camopd-low")
    }
    assert (root / "runs/camopd-low-s0/report/report.html").exists()
    cells = {cell_name(cell) for cell in config.cells()}
    assert {link for link in links if link.startswith("#")} == {
        "#before%20training",
        *(f"#{cell}" for cell in cells),
    }
    assert set(re.findall(r'<tr id="([^"]+)"', page)) == cells
    pictures = "trade.png", "curves.png", "heat.png"
    for name in ("table.md", "table.tex", "table.csv", "tuned.md", *pictures):
        assert (root / "report" / name).stat().st_size > 100


def test_each_branch_has_a_curve_of_its_gap(study: tuple[Path, StudyConfig]) -> None:
    root, config = study
    cells = results.read_cells(root, config)
    write_rows(cells[0].runs[1], [step_row(2, "general", **{"general/gap_absolute": 0.25})])
    drawn = {
        one.title: one.series for one in curves(cells, results.table_of(cells, config), config)
    }
    assert [one.name for one in drawn["general: mean |gap|, nats"]] == list(MEANS)
    assert drawn["general: mean |gap|, nats"][0].points == [(2, (0.5 + 0.25) / 2, 0)]
    assert drawn["domain: mean |gap|, nats"][0].points == [(4, 0.5, 0)]


def test_cells_may_differ_in_metrics_and_heldout_texts(
    study: tuple[Path, StudyConfig],
) -> None:
    root, config = study
    for seed in (0, 1):
        more, fewer = (RunDir(root / f"runs/{n}-low-s{seed}") for n in ("vanilla", "camopd"))
        finish_run(fewer, seed, *MEANS["camopd-low"], num_texts=9)
        for step in (0, STEPS):
            file = more.heldout_file(step)
            file.write_text(json.dumps({"my/own/nll": [2.0] * 12} | json.loads(file.read_text())))
    write_study(root, config)
    cells = results.read_cells(root, config)
    frame = results.table_of(cells, config).frame.set_index(["benchmark", "system"])
    assert frame.remark["my/own/nll", "camopd-low"] == "not measured"
    assert frame.p_adjusted[TRADE[0]].notna().tolist() == [False, True, False, False, False]
    power = results.power(cells, ["my/own/nll", *TRADE])
    assert list(power.index) == ["vanilla-high"]
    assert power.notna().to_numpy().tolist() == [[False, True, True]]
    _, *runs = (root / "report/study.html").read_text().partition("<h2>Runs</h2>")[2].split("<tr")
    own = [re.findall(r'<a href="[^"]+">([^<]+)', run)[:1] for run in runs]
    assert own[1] == own[2] == ["2.0000"]
    assert own[5] == own[6] == ["–"]  # noqa: RUF001 - a dash, as tables have it


def test_one_seed_per_method_gives_no_significance_markers(tmp_path: Path) -> None:
    """Two runs of one method differ like this, too; with a third something is known of seeds."""
    config = make_study(tmp_path, factors={})
    root = tmp_path / "runs" / "small"

    def marks() -> list[str]:
        frame = results.table_of(results.read_cells(root, config), config).frame
        return list(frame[frame.system == "camopd"]["mark"])

    for name, mean in (("vanilla", 0.4), ("camopd", 0.3)):
        finish_run(RunDir(root / f"runs/{name}-s0"), 0, mean, mean)
    assert marks() == ["", ""]
    finish_run(RunDir(root / "runs/vanilla-s1"), 1, 0.4, 0.2)
    assert marks() == ["+", ""]


def test_runs_with_different_initial_heldout_values_give_a_warning(
    study: tuple[Path, StudyConfig],
) -> None:
    root, _ = study
    warning = "different held-out"
    assert warning not in write_study(*study)
    other = RunDir(root / "runs/camopd-low-s1").heldout_file(0)
    values = json.loads(other.read_text())
    other.write_text(json.dumps(values | {TRADE[0]: [one + 0.1 for one in values[TRADE[0]]]}))
    assert re.search(f"camopd-low-s1 .*{warning} .*vanilla-low-s0", write_study(*study))


def test_a_study_without_a_finished_run_has_a_page(tmp_path: Path) -> None:
    config = make_study(tmp_path)
    assert re.search("No run .*finished", write_study(tmp_path / "runs" / "small", config))
    assert "not started" in (tmp_path / "runs/small/report/study.html").read_text()


def test_a_quantity_that_no_run_measures_is_reported(study: tuple[Path, StudyConfig]) -> None:
    root, config = study
    other = config.model_copy(update={"trade": ("general/nll", TRADE[1])})
    with pytest.raises(ValueError, match="trade: found 'general/nll', expected one of"):
        write_study(root, other)
