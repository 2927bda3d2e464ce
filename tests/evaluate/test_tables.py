"""The table of a comparison in its formats, from scores given by hand."""

import json
import math
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from megadistill.evaluate import tables
from megadistill.evaluate.compare import make_table, parse_systems
from megadistill.evaluate.results import SUMMARY, Rules, load_scores
from megadistill.evaluate.tables import Table, comma_separated, hypertext, latex, mark, markdown
from megadistill.refine.blocks import write_rows
from megadistill.report import plots

SYSTEMS = ("base", "a_b & <c>", "best")
SCORES = {
    "exam": ("domain", True, (0.5, 0.75, 0.9)),
    "essay": ("general", True, (0.4, 0.3, None)),
    "kl": ("heldout", False, (0.25, 0.125, 0.5)),
}
"""Benchmark -> block, whether it is a share and more is better, the systems' scores."""


@pytest.fixture
def table() -> Table:
    rows: list[dict[str, Any]] = [
        {
            "system": system,
            "block": block,
            "benchmark": name,
            "title": f"{name}, 1%",
            "items": 40,
            "is_share": is_share,
            "higher_is_better": is_share,
            "score": score,
            "answers": 40,
            "holes": 0,
            "remark": "",
            "low": score / 2,
            "high": score * 1.1,
            "p_adjusted": math.nan if system == "base" else 0.001,
        }
        for name, (block, is_share, scores) in SCORES.items()
        for system, score in zip(SYSTEMS, scores, strict=True)
        if score is not None
    ]
    return Table(frame=mark(rows, 0.95), systems=SYSTEMS, confidence=0.95)


def test_markdown_has_blocks_averages_marks_and_the_best(table: Table) -> None:
    head, _, base, other, best, *_ = markdown(table).splitlines()
    assert head == (
        "| system | essay, 1% (n=40) | General average | exam, 1% (n=40) | Domain average "
        "| kl, 1% (n=40) |"
    )
    assert base == (
        "| base | **40.0 [20.0, 44.0]** | 40.0 | 50.0 [25.0, 55.0] | 50.0 | 0.250 [0.125, 0.275] |"
    )
    assert other == (
        "| a_b & &lt;c> | 30.0 [15.0, 33.0] - | 30.0 | 75.0 [37.5, 82.5] + | 75.0 "
        "| **0.125 [0.062, 0.138] +** |"
    )
    assert best == (
        "| best | – | – | **90.0 [45.0, 99.0] +** | 90.0 "  # noqa: RUF001 - a dash
        "| 0.500 [0.250, 0.550] - |"
    )
    assert "nats" in table.note


def test_the_radar_has_what_all_systems_have_and_more_of_is_better(
    table: Table, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    shown: list[Any] = []
    monkeypatch.setattr(tables, "RADAR_FROM", 1)
    monkeypatch.setattr(
        "megadistill.report.plots.save_png", lambda file, panels: shown.extend(panels)
    )
    tables.draw(table, tmp_path / "table.png")
    assert shown[-1].heads == ["exam, 1%"]
    assert shown[-1].series == {"base": [50.0], "a_b & <c>": [75.0], "best": [90.0]}
    shown.clear()
    worse = table.frame.assign(higher_is_better=False)
    tables.draw(replace(table, frame=worse), tmp_path / "table.png")
    assert not any(isinstance(panel, plots.Radar) for panel in shown)


def test_p_values_are_adjusted_for_their_number(table: Table) -> None:
    rows = comma_separated(table).splitlines()
    assert rows[1] == "base,general,essay,40,40.0000,20.0000,44.0000,,,40,0,"
    assert rows[4] == "a_b & <c>,general,essay,40,30.0000,15.0000,33.0000,0.005,-,40,0,"
    assert len(rows) == 1 + 8


def test_latex_and_html_escape_what_is_theirs(table: Table) -> None:
    text = latex(table)
    assert r"a\_b \& \textless{}c\textgreater{} & 30.0$^{-}$ {\scriptsize [15.0, 33.0]}" in text
    assert r"\multicolumn{2}{c}{General}" in text
    assert r"essay, 1\% & average" in text
    assert "best & -- & -- &" in text
    page = hypertext(table)
    assert "a_b &amp; &lt;c&gt;" in page
    assert "<b>0.125<sup>+</sup> <small>[0.062, 0.138]</small></b>" in page
    assert "<c>" not in page


def test_results_without_any_benchmark_are_refused(tmp_path: Path) -> None:
    (tmp_path / SUMMARY).write_text(json.dumps({}))
    with pytest.raises(ValueError, match=r"^x: .*no results"):
        make_table({"x": [tmp_path]}, Rules())


def test_systems_have_names_and_paths_of_sweeps(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    for name in ("lr=1,2/a", "lr=3/a"):
        Path(name).mkdir(parents=True)
    words = ["lr=1,2/a", "mine=lr=3/a", "both=RUN/a,RUN2/a", "x=lr=1,2/a", "RUN/b", "c=d"]
    assert {name: list(map(str, some)) for name, some in parse_systems(words).items()} == {
        "a": ["lr=1,2/a"],
        "mine": ["lr=3/a"],
        "both": ["RUN/a", "RUN2/a"],
        "x": ["lr=1,2/a"],
        "b": ["RUN/b"],
        "c": ["d"],
    }


def test_a_file_without_scored_answers_is_named(tmp_path: Path) -> None:
    write_rows(tmp_path / "mine.parquet", [{"item": "a"}], {"item": "string"})
    with pytest.raises(ValueError, match=r"mine\.parquet: .*no scored"):
        load_scores(tmp_path / "mine.parquet", "all")
