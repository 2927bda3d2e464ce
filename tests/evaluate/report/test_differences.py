"""Comparing runs: the settings that differ, in the table, the plot and the page."""

import os
import re

import pytest
import yaml

from megadistill.evaluate.report.compare import comparison_panels
from megadistill.evaluate.report.differences import differing_settings, labels
from megadistill.evaluate.report.writing import write_report
from megadistill.launch.rundir import RunDir
from tests.evaluate.report.runs import ROWS, make_run, measured, write_rows
from tests.helpers.tiny import camopd_tree, sft_tree
from tests.migrations.support import contents, unpack


@pytest.fixture
def runs_of(tmp_path, monkeypatch):
    monkeypatch.setenv("COLUMNS", "160")

    def runs_of(*trees):
        runs = [make_run(tmp_path / f"r{n}", t | {"name": f"r{n}"}) for n, t in enumerate(trees)]
        for number, run in enumerate(runs):
            write_rows(run, [*ROWS[:-1], ROWS[-1] | measured("general", 0.2, 0.3 + number / 10)])
        return runs

    return runs_of


def with_lr(lr, **changes):
    return camopd_tree(optimizer={"lr": lr}, **changes)


def test_only_the_settings_that_differ_are_listed(runs_of):
    runs = runs_of(with_lr(0.1), with_lr(0.2, seed=1, minutes=5))
    assert differing_settings(runs) == {
        "seed": ["0", "1"],
        "minutes": ["null", "5.0"],
        "optimizer.lr": ["0.1", "0.2"],
    }


def test_a_section_that_a_run_lacks_is_one_row_and_is_compared_among_the_others(runs_of):
    runs = runs_of(sft_tree(), camopd_tree(), camopd_tree(rollout={"max_tokens": 8}))
    differing = differing_settings(runs)
    assert differing["algorithm.kind"] == ["sft", "camopd", "camopd"]
    assert differing["teachers.general"] == ["null", "cache:general", "cache:general"]
    assert {key: row for key, row in differing.items() if key.startswith("rollout")} == {
        "rollout": ["null", "set", "set"],
        "rollout.max_tokens": ["-", "16", "8"],
    }


def test_a_pools_sources_are_compared_one_by_one(runs_of):
    trees = [camopd_tree(), camopd_tree()]
    for tree, files in zip(trees, ("ab", "acd"), strict=True):
        tree["data"]["pools"]["general"]["sources"] = [
            {"kind": "file", "path": f"{name}.jsonl"} for name in files
        ]
    assert differing_settings(runs_of(*trees)) == {
        "data.pools.general.sources.1.path": ["b.jsonl", "c.jsonl"],
        "data.pools.general.sources.2": ["null", "d.jsonl"],
    }


def test_one_table_and_one_plot_show_the_settings_with_the_results(runs_of, capsys):
    runs = runs_of(with_lr(0.1), with_lr(0.2, seed=1))
    write_report(runs, None, None)
    output = capsys.readouterr().out
    rows = [[cell.strip() for cell in line.split("│")[1:-1]] for line in output.splitlines()]
    assert output.count("┏") == 1
    assert ["optimizer.lr", "0.1", "0.2"] in rows
    results = ["0.6000 -> 0.3000 ± 0.0200", "0.6000 -> 0.4000 ± 0.0200"]
    assert ["held-out general KL(teacher ‖ student)", *results] in rows
    assert (runs[0].report / "comparison.png").read_bytes().startswith(b"\x89PNG")
    assert "<td>optimizer.lr</td><td>0.1</td>" in (runs[0].report / "comparison.html").read_text()
    legend = [name for name, _ in comparison_panels(runs)[0].legend]
    assert legend == ["r0 (optimizer.lr=0.1)", "r1 (optimizer.lr=0.2)"]


def test_a_comparison_names_the_evaluated_steps_and_leaves_the_runs_alone(runs_of, tmp_path):
    runs = runs_of(with_lr(0.1), with_lr(0.2))
    write_rows(runs[1], ROWS[:-1])
    before = sorted(runs[0].path.rglob("*"))
    write_report(runs, None, str(tmp_path / "a.html"))
    row = "<td>evaluated at steps</td><td>0 and 4</td><td>0 and 2</td>"
    assert row in (tmp_path / "a.html").read_text()
    assert sorted(runs[0].path.rglob("*")) == before


@pytest.mark.parametrize("count", [1, 2])
def test_a_read_only_run_is_reported_without_writing_to_it(
    count, runs_of, tmp_path, monkeypatch, capsys
):
    runs = runs_of(with_lr(0.1), with_lr(0.2))[:count]
    before = sorted(runs[0].path.rglob("*"))
    access = os.access  # Permissions would not stop root.
    monkeypatch.setattr(
        os, "access", lambda path, *rest: str(runs[0].path) not in str(path) and access(path, *rest)
    )
    write_report(runs, None, None)
    assert re.search(r"(?s)0\.3000.*--page", capsys.readouterr().out)
    write_report(runs, None, str(tmp_path / "a.html"))
    assert (tmp_path / "a.html").exists()
    assert sorted(runs[0].path.rglob("*")) == before


def test_settings_that_would_crowd_a_legend_are_left_out(runs_of):
    assert labels(runs_of(sft_tree(), camopd_tree())) == ["r0", "r1"]


def test_many_runs_are_all_readable_in_a_narrow_terminal(runs_of, capsys, monkeypatch, tmp_path):
    monkeypatch.setenv("COLUMNS", "80")
    monkeypatch.setattr("megadistill.evaluate.report.writing.write_comparison", lambda _, f: f)
    rates = [n / 1024 for n in range(1, 8)]
    write_report(runs_of(*map(with_lr, rates)), None, str(tmp_path / "a.html"))
    assert set(map(str, rates)) <= set(capsys.readouterr().out.split())


def test_no_secret_is_shown_and_settings_stay_text(runs_of, capsys, tmp_path):
    runs = runs_of(camopd_tree(), camopd_tree())
    for number, run in enumerate(runs):  # Only a stored config can hold a secret.
        tree = yaml.safe_load(run.config_file.read_text())
        tree["cluster"] |= {"environment": {"SITE": f"hush{number}"}, "setup": [f"hush{number}"]}
        url = f"https://me:hush-hush{number}@host{number}/<script>[bold]\x1b"
        tree["log"]["project"] = url
        run.config_file.write_text(yaml.safe_dump(tree))
    before = contents(runs[0].path)
    write_report(runs, None, str(tmp_path / "a.html"))
    output = capsys.readouterr().out
    page = (tmp_path / "a.html").read_text()
    assert "@host1/<script>[bold]\\x1b" in output
    assert "@host1/&lt;script&gt;" in page
    assert "hush" not in output + page
    assert contents(runs[0].path) == before


def test_runs_of_earlier_releases_are_compared(tmp_path):
    for release in ("0.1", "0.7"):
        unpack(f"{release}-directories", tmp_path / release, "runs/")
    runs = [RunDir(tmp_path / "0.1/camopd"), RunDir(tmp_path / "0.7/sft")]
    assert differing_settings(runs)["algorithm.kind"] == ["camopd", "sft"]
