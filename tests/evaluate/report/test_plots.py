"""Pictures: what a page gets of them, and that each kind of panel is drawn."""

import math
from collections.abc import Sequence
from pathlib import Path
from typing import Any
from xml.etree import ElementTree

import numpy as np
import pytest
from matplotlib import image

from megadistill.evaluate.report import plots
from megadistill.evaluate.report.plots import (
    Bars,
    Columns,
    Curves,
    Heat,
    Histogram,
    Mark,
    Plane,
    Point,
    Radar,
    Series,
)


def titles_of(panel: Curves | Columns) -> list[str | None]:
    """What is shown under the pointer."""
    return [title.text for title in ElementTree.fromstring(plots.svg(panel)).iter("title")]


def one_curve(*points: Point) -> Curves:
    return Curves(title="t", series=[Series("a", points, 0)])


def test_every_point_of_a_curve_shows_its_value() -> None:
    curves = Curves(
        title="loss",
        series=[
            Series("<a> & $b$", [Point(1, 2.5, 0.25), Point(2, -1.0)], 0),
            Series("none", [], 1),
        ],
        x="gain",
    )
    assert titles_of(curves) == ["<a> & $b$, gain 1: 2.5 ± 0.25", "<a> & $b$, gain 2: -1"]
    assert curves.legend == [("<a> & $b$", 0)]


def test_every_part_of_a_column_shows_its_value() -> None:
    columns = Columns(title="s", names=["x", "y"], columns=[("0", [1.0, 0.0]), ("1", [2.0, 3.5])])
    assert titles_of(columns) == ["0: x 1.0 s", "1: x 2.0 s", "1: y 3.5 s"]


def test_many_columns_are_aggregated_into_bins() -> None:
    columns = Columns(title="s", names=["x"], columns=[(str(n), [1.0]) for n in range(250)])
    titles = titles_of(columns)
    assert titles[:2] == ["0-2: x 3.0 s", "3-5: x 3.0 s"]
    assert titles[-1] == "249: x 1.0 s"


def test_long_curves_are_downsampled_and_have_no_markers() -> None:
    long = one_curve(*(Point(n, n % 7) for n in range(100_000)))
    assert titles_of(long) == []
    assert len(plots.svg(long)) < 50_000


def test_an_empty_panel_has_no_legend() -> None:
    empty = Columns(title="s", names=["x"], columns=[("0", [0.0])])
    nothing = Columns(title="s", names=["x"], columns=[])
    for panel in (one_curve(), one_curve(Point(1, float("nan"))), empty, nothing):
        assert panel.legend == []


@pytest.mark.parametrize(
    "points", [[Point(1, 0.0)], [Point(1, -2.0), Point(2, -2.0)], [Point(0, 1e-9), Point(9, 1e9)]]
)
def test_a_curve_of_one_point_or_one_value_is_drawn(points: list[Point]) -> None:
    assert len(titles_of(one_curve(*points))) == len(points)


def test_svg_uses_the_page_colors_and_has_no_external_references() -> None:
    svg = plots.svg(one_curve(Point(1, 1), Point(2, 3)))
    assert "var(--c0)" in svg
    assert not [colour for colour in plots.VARIABLES if colour in svg]
    for text in ("http", "url(", "<style", "xmlns", "metadata"):
        assert text not in svg
    assert svg == plots.svg(one_curve(Point(1, 1), Point(2, 3)))


def test_every_kind_of_panel_is_drawn_side_by_side(tmp_path: Path) -> None:
    heads = ["one", "two, more", "three"]
    panels: list[plots.Panel] = [
        one_curve(Point(0, 1), Point(1, 2)),
        Columns(title="columns", names=["x"], columns=[("0", [1.0])], width=4.0),
        Bars(title="bars", heads=heads, series={"a": [(1.0, 0.5, 2.0), None, (3.0, 3.0, 3.0)]}),
        Radar(title="radar", heads=heads, series={"a": [1.0, 0.0, 2.0], "b": [0.0, 0.0, 1.0]}),
        Histogram(title="histogram", series={"a": [1.0, 2.0, 2.0], "none": []}),
        Histogram(title="empty", series={}),
        Plane(title="plane", x="x", y="y", marks=[Mark("a", (1, 0, 2), (3, 2, 5))], line=[(1, 3)]),
        Heat(title="heat", x="x", y="y", columns=["a", "b"], rows=["c"], values=[[1.0, math.nan]]),
    ]
    for some in (panels[:4], panels[4:]):
        check_ink(image.imread(plots.save_png(tmp_path / "some.png", some, "title")), some)
    height, width, _ = image.imread(plots.save_png(tmp_path / "all.png", panels)).shape
    inches = sum(panel.width for panel in panels[:4])
    assert width / height == pytest.approx(inches / 8.4, rel=0.01), "two rows"


def check_ink(pixels: Any, panels: Sequence[plots.Panel]) -> None:
    height, width, _ = pixels.shape
    assert width / height == pytest.approx(sum(panel.width for panel in panels) / 4.2, rel=0.01)
    # Each panel has ink of a colour in its part of the picture.
    ends = np.cumsum([panel.width for panel in panels]) / sum(panel.width for panel in panels)
    parts = np.split(pixels[:, :, :3], (ends[:-1] * width).astype(int), axis=1)
    coloured = [bool((part.max(-1) - part.min(-1) > 0.2).any()) for part in parts]
    assert coloured == [panel.title != "empty" for panel in panels]


def test_a_plot_is_saved_under_the_exact_requested_name(tmp_path: Path) -> None:
    file = plots.save_png(tmp_path / "compared", [one_curve(Point(0, 1))])
    assert [*tmp_path.iterdir()] == [file]


def test_names_stay_text_in_plots(tmp_path: Path) -> None:
    names = ["_first", "$x^$", "#0072b2", "</svg>", "a\x1b\x00b"]
    shown = [*names[:-1], "a\\x1b\\x00b"]
    heat = Heat(title="t", x=names[-1], y="y", columns=names, rows=["r"], values=[[1.0] * 5])
    texts = [label.text for label in ElementTree.fromstring(plots.svg(heat)).iter("text")]
    assert texts[:6] == [*shown, shown[-1]]
    bars = Bars(title=names[-1], heads=names, series={name: [(1, 0, 2)] * 5 for name in names})
    file = plots.save_png(tmp_path / "bars.svg", [bars])
    texts = [label.text for label in ElementTree.parse(file).findall(".//{*}text")]
    assert [text.lstrip("\u200b") for text in texts[-5:]] == shown
