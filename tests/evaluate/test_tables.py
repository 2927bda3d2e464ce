"""The table of a comparison in its formats, from scores given by hand."""

import csv
import json
import math
import re
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from megadistill.evaluate import tables
from megadistill.evaluate.compare import make_table, parse_systems
from megadistill.evaluate.report import plots
from megadistill.evaluate.results import SUMMARY, Rules, load_scores
from megadistill.evaluate.tables import Table, comma_separated, hypertext, latex, mark, markdown
from megadistill.inference.blocks import write_rows
from tests.helpers.parsers import AWKWARD, Page, rendered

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


def test_markdown_shows_groups_averages_significance_markers_and_best_scores(table: Table) -> None:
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


def test_the_radar_plot_shows_only_shared_higher_is_better_benchmarks(
    table: Table, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    shown: list[Any] = []
    monkeypatch.setattr(tables, "RADAR_FROM", 1)
    monkeypatch.setattr(
        "megadistill.evaluate.report.plots.save_png", lambda file, panels: shown.extend(panels)
    )
    tables.draw(table, tmp_path / "table.png")
    assert shown[-1].heads == ["exam, 1%"]
    assert shown[-1].series == {"base": [50.0], "a_b & <c>": [75.0], "best": [90.0]}
    shown.clear()
    worse = table.frame.assign(higher_is_better=False)
    tables.draw(replace(table, frame=worse), tmp_path / "table.png")
    assert not any(isinstance(panel, plots.Radar) for panel in shown)


def test_p_values_are_adjusted_for_multiple_comparisons(table: Table) -> None:
    rows = comma_separated(table).splitlines()
    assert rows[1] == "base,general,essay,40,40.0000,20.0000,44.0000,,,40,0,"
    assert rows[4] == "a_b & <c>,general,essay,40,30.0000,15.0000,33.0000,0.005,-,40,0,"
    assert len(rows) == 1 + 8


def test_latex_and_html_escape_special_characters(table: Table) -> None:
    text = latex(table)
    assert r"a\_b \& \textless{}c\textgreater{} & 30.0$^{-}$ {\scriptsize [15.0, 33.0]}" in text
    assert r"\multicolumn{2}{c}{General}" in text
    assert r"essay, 1\% & average" in text
    assert "best & -- & -- &" in text
    page = hypertext(table)
    assert "a_b &amp; &lt;c&gt;" in page
    assert "<b>0.125<sup>+</sup> <small>[0.062, 0.138]</small></b>" in page
    assert "<c>" not in page


def test_results_without_any_benchmark_are_rejected(tmp_path: Path) -> None:
    (tmp_path / SUMMARY).write_text(json.dumps({}))
    with pytest.raises(ValueError, match=r"^x: .*no results"):
        make_table({"x": [tmp_path]}, Rules())


def test_system_arguments_accept_names_and_sweep_paths(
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


def test_a_file_without_scored_answers_is_reported(tmp_path: Path) -> None:
    write_rows(tmp_path / "mine.parquet", [{"item": "a"}], {"item": "string"})
    with pytest.raises(ValueError, match=r"mine\.parquet: .*no scored"):
        load_scores(tmp_path / "mine.parquet", "all")


@pytest.fixture
def awkward() -> Table:
    numbers = {"score": 0.5, "low": 0.4, "high": 0.6, "p_adjusted": math.nan, "items": 4}
    kind = {"block": "general", "is_share": True, "higher_is_better": False}
    text = " ".join(AWKWARD)
    names = {"benchmark": "=b", "title": text, "remark": text}
    rows = [numbers | kind | names | {"system": system} for system in AWKWARD]
    return Table(frame=mark(rows, 0.95), systems=AWKWARD, confidence=0.95, remarks=[text])


def test_names_stay_text_in_markdown_and_html(awkward: Table) -> None:
    (text,) = awkward.remarks
    structure = {"table", "thead", "tbody", "tr", "th", "td", "p"}
    page = rendered(markdown(awkward))
    assert page.tags == structure | {"strong"}
    assert page.texts("td")[::3] == AWKWARD
    assert page.texts("td")[1] == f"50.0 [40.0, 60.0] ({text})"
    assert page.texts("th")[1] == f"{text} (n=4)"
    assert page.texts("p") == [awkward.note]
    page = Page(hypertext(awkward))
    assert page.tags == structure | {"meta", "style", "b", "sup", "small"}
    assert page.texts("th")[-len(AWKWARD) :] == AWKWARD
    assert page.texts("p") == [awkward.note]


def test_names_stay_text_in_csv_and_latex(awkward: Table) -> None:
    rows = list(csv.DictReader(comma_separated(awkward).splitlines()))
    assert [row["system"].removeprefix("'") for row in rows] == AWKWARD
    assert not [cell for row in rows for cell in row.values() if cell.startswith(tuple("=+-@"))]
    text = latex(awkward)
    body = text.partition("\\midrule\n")[2].partition("\\bottomrule")[0].splitlines()
    assert [len(re.findall(r"(?<!\\)&", line)) for line in body] == [2] * len(AWKWARD)
    assert not [line for line in body if line[0] in "[*" or re.search(r"(?<!\\)[%#$_]", line)]
    assert "\\input" not in text


def test_a_benchmark_called_average_keeps_its_column(table: Table) -> None:
    frame = table.frame.assign(title=table.frame.title.replace("exam, 1%", "average"))
    assert "75.0<sup>+</sup>" in hypertext(replace(table, frame=frame))
    assert "75.0$^{+}$" in latex(replace(table, frame=frame))
