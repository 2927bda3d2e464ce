"""All plots, drawn with matplotlib as PNG files or as inline SVG with tooltips.

Each panel class holds the data of one plot and draws it on a pair of axes. In SVG, colors are CSS
variables of the page, so that they follow its light or dark theme.
"""

import io
import json
import math
import re
import textwrap
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple
from xml.etree import ElementTree

import matplotlib
import numpy as np
from markupsafe import Markup
from matplotlib.figure import Figure
from matplotlib.rcsetup import cycler
from matplotlib.text import Text
from matplotlib.ticker import MaxNLocator

from megadistill.common.utils.escaping import terminal_text

COLOURS = (
    "#0072b2", "#d55e00", "#009e73", "#cc79a7", "#e69f00", "#6b7280", "#56b4e9", "#882255"
)  # fmt: skip
"""Six colors from Okabe and Ito's colorblind-safe palette, a gray and a wine red."""
FAINT = "#666677"
EDGE = "#d5d9e0"
VARIABLES = {FAINT: "faint", EDGE: "edge", **{c: f"c{n}" for n, c in enumerate(COLOURS)}}
"""Color -> its CSS variable."""
_COLOR = re.compile("|".join(VARIABLES))
STYLE = {
    "axes.axisbelow": True,
    "axes.grid": True,
    "axes.grid.axis": "y",
    "axes.labelcolor": FAINT,
    "axes.prop_cycle": cycler(color=COLOURS),
    **{f"axes.spines.{side}": False for side in ("bottom", "left", "right", "top")},
    "axes.titlelocation": "left",
    "axes.titlesize": "medium",
    "figure.constrained_layout.use": True,
    "font.sans-serif": ["DejaVu Sans"],
    "grid.color": EDGE,
    "legend.frameon": False,
    "svg.fonttype": "none",
    "svg.hashsalt": "megadistill",
    "text.parse_math": False,
    "text.usetex": False,
    "xtick.bottom": False,
    "xtick.color": FAINT,
    "ytick.color": FAINT,
    "ytick.left": False,
}
PNG_HEIGHT = 4.2
SVG_HEIGHT = 2.6
PLANE_HEIGHT = 3.8
WIDEST_ROW = 20
"""Maximum total width of a row of panels, in inches."""
MAX_POINTS = 240
"""Longer curves are subsampled, which is invisible at this size."""
MAX_DOTS = 60
"""Longer curves are drawn without markers and tooltips."""
MAX_COLUMNS = 120
MAX_INSIDE = 5
"""A legend with more entries is placed next to the axes."""
HOVER = "hover"
"""Prefix of the SVG ID of an element with tooltips. The tooltip texts follow it as JSON."""

Axes = Any  # matplotlib is untyped.


class Point(NamedTuple):
    """One value of a curve."""

    x: float
    y: float
    error: float = 0.0
    """Standard error."""


class Series(NamedTuple):
    """One curve."""

    name: str
    points: Sequence[Point]
    colour: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Curves:
    """A line plot whose y-axis includes zero. Non-finite values are skipped."""

    title: str
    series: Sequence[Series]
    x: str = "step"
    width: float = 4.4

    @property
    def legend(self) -> list[tuple[str, int]]:
        """The name and color of each curve."""
        return [(name, color % len(COLOURS)) for name, points, color in self._finite()]

    def draw(self, axes: Axes) -> None:
        axes.axhline(0, color=FAINT, linewidth=0.8).sticky_edges.y.append(0)
        for name, points, color in self._finite():
            self._draw_curve(axes, name, _thinned(points), COLOURS[color % len(COLOURS)])
        if self.x == "step":
            axes.xaxis.set_major_locator(MaxNLocator(integer=True, min_n_ticks=1))
        axes.set_xlabel(self.x)

    def _finite(self) -> list[Series]:
        finite = [
            series._replace(points=[point for point in series.points if math.isfinite(point.y)])
            for series in self.series
        ]
        return [series for series in finite if series.points]

    def _draw_curve(self, axes: Axes, name: str, points: Sequence[Point], color: str) -> None:
        xs, ys, errors = zip(*points, strict=True)
        dotted = len(points) <= MAX_DOTS
        drawn = axes.errorbar(
            xs,
            ys,
            errors if any(errors) else None,
            color=color,
            elinewidth=1.2,
            label=_label(name),
            marker="o" if dotted else "",
            markersize=3.6,
        )
        if dotted:
            texts = [
                f"{name}, {self.x} {x:.5g}: {y:.5g}" + (f" ± {error:.4g}" if error else "")
                for x, y, error in points
            ]
            _show_on_hover(drawn.lines[0], texts)


@dataclass(frozen=True, slots=True, kw_only=True)
class Columns:
    """A stacked bar chart of (label, seconds per activity). Many bars are merged with neighbors."""

    title: str
    names: Sequence[str]
    columns: Sequence[tuple[str, Sequence[float]]]
    width: float = 13.0

    @property
    def legend(self) -> list[tuple[str, int]]:
        """The name and color of each activity, or nothing if there is no data."""
        drawn = any(sum(values) > 0 for _, values in self.columns)
        return [(name, number) for number, name in enumerate(self.names) if drawn]

    def draw(self, axes: Axes) -> None:
        size = math.ceil(len(self.columns) / MAX_COLUMNS)
        groups = [self.columns[at : at + size] for at in range(0, len(self.columns), size)]
        labels = ["-".join(dict.fromkeys((group[0][0], group[-1][0]))) for group in groups]
        heights = np.array([np.sum([values for _, values in group], axis=0) for group in groups])
        bases = heights.cumsum(axis=1) - heights
        for number, name in enumerate(self.names):
            (at,) = heights[:, number].nonzero()
            bars = axes.bar(at, heights[at, number], 0.84, bases[at, number], label=_label(name))
            for bar, position in zip(bars, at, strict=True):
                _show_on_hover(
                    bar, [f"{labels[position]}: {name} {heights[position, number]:.1f} s"]
                )
        every = math.ceil(len(labels) / 12)
        axes.set_xticks(range(0, len(labels), every), list(map(terminal_text, labels[::every])))
        axes.margins(x=0.01)


@dataclass(frozen=True, slots=True, kw_only=True)
class Bars:
    """A grouped bar chart. Each series has (value, low, high), or None, for each head."""

    title: str
    heads: Sequence[str]
    series: Mapping[str, Sequence[tuple[float, float, float] | None]]

    @property
    def width(self) -> float:
        return 1.0 + 1.4 * len(self.heads)

    def draw(self, axes: Axes) -> None:
        width = 0.8 / len(self.series)
        for number, (name, cells) in enumerate(self.series.items()):
            bars = [(at, *cell) for at, cell in enumerate(cells) if cell is not None]
            at, value, low, high = np.array(bars).reshape(-1, 4).T
            axes.bar(
                at + (number - (len(self.series) - 1) / 2) * width,
                value,
                width,
                yerr=np.maximum([value - low, high - value], 0).tolist(),
                error_kw={"ecolor": "black", "capsize": 2},
                label=_label(name),
            )
        heads = [terminal_text(head).replace(", ", "\n") for head in self.heads]
        axes.set_xticks(range(len(heads)), heads)
        axes.tick_params(axis="x", labelrotation=20, labelsize="small")


@dataclass(frozen=True, slots=True, kw_only=True)
class Radar:
    """A radar chart in which each axis runs from 0 to its largest value."""

    title: str
    heads: Sequence[str]
    series: Mapping[str, Sequence[float]]
    width: float = 5.5

    def draw(self, axes: Axes) -> None:
        angles = np.linspace(0, 2 * np.pi, len(self.heads), endpoint=False)
        largest = np.max(list(self.series.values()), axis=0)
        for name, values in self.series.items():
            shape = np.divide(values, np.where(largest > 0, largest, 1))
            closed = np.append(angles, angles[0]), np.append(shape, shape[0])
            axes.plot(*closed, label=_label(name))
        axes.grid(visible=True, axis="both")
        axes.set_xticks(angles, list(map(terminal_text, self.heads)), fontsize="small")
        axes.set_yticklabels([])
        sides = np.sign(np.cos(angles).round(3)).astype(int)
        for label, side in zip(axes.get_xticklabels(), sides, strict=True):
            label.set_horizontalalignment(("center", "left", "right")[side])


@dataclass(frozen=True, slots=True, kw_only=True)
class Histogram:
    """Overlaid histograms of several series, with shared bins."""

    title: str
    series: Mapping[str, Sequence[float]]
    width: float = 4.0

    def draw(self, axes: Axes) -> None:
        filled = {name: values for name, values in self.series.items() if len(values)}
        bins = np.histogram_bin_edges(np.concatenate([*filled.values(), []]), bins=25)
        for name, values in filled.items():
            axes.hist(values, bins=bins, alpha=0.55, label=_label(name))
        axes.set_ylabel("records")


class Mark(NamedTuple):
    """A point of a scatter plot, with (value, low, high) on each axis."""

    name: str
    x: tuple[float, float, float]
    y: tuple[float, float, float]


@dataclass(frozen=True, slots=True, kw_only=True)
class Plane:
    """A scatter plot of numbered points with intervals, and a line through some of them."""

    title: str
    x: str
    y: str
    marks: Sequence[Mark]
    line: Sequence[tuple[float, float]] = ()
    width: float = 4.8

    @property
    def legend(self) -> list[tuple[str, int]]:
        """The label and color of each point."""
        names = enumerate(self.marks)
        return [(f"{at + 1} {mark.name}", at % len(COLOURS)) for at, mark in names]

    def draw(self, axes: Axes) -> None:
        if self.line:
            axes.plot(*zip(*self.line, strict=True), color=FAINT, linestyle="--", linewidth=1)
        for number, ((x, *x_ends), (y, *y_ends)) in enumerate(m[1:] for m in self.marks):
            color = COLOURS[number % len(COLOURS)]
            axes.plot(x_ends, [y, y], color=color, linewidth=0.9, alpha=0.6)
            axes.plot([x, x], y_ends, color=color, linewidth=0.9, alpha=0.6)
            (dot,) = axes.plot(
                x, y, "o", color=color, markersize=12, label=self.legend[number][0], zorder=3
            )
            _show_on_hover(dot, [f"{self.marks[number].name}: {x:.4g}, {y:.4g}"])
            style = {"ha": "center", "va": "center_baseline", "fontsize": 8, "zorder": 4}
            axes.text(x, y, str(number + 1), color="white", fontweight="bold", **style)
        axes.set_xlabel(self.x)
        axes.set_ylabel(self.y)
        axes.grid(visible=True, axis="both")


@dataclass(frozen=True, slots=True, kw_only=True)
class Heat:
    """A heat map with the value printed in each cell. Larger values are darker."""

    title: str
    x: str
    y: str
    columns: Sequence[str]
    rows: Sequence[str]
    values: Sequence[Sequence[float]]
    """The values as `[row][column]`, with NaN for a missing one."""

    legend = ()

    @property
    def width(self) -> float:
        return 2.4 + 1.1 * max(len(self.columns), 2)

    def draw(self, axes: Axes) -> None:
        values = np.asarray(self.values, dtype=float)
        axes.grid(visible=False)
        drawn = axes.pcolormesh(values, cmap="cividis_r", edgecolors="white", linewidth=1.5)
        for (row, column), value in np.ndenumerate(values):
            is_known = bool(np.isfinite(value))
            dark = is_known and drawn.norm(value) > 0.5
            axes.text(
                column + 0.5,
                row + 0.5,
                f"{value:.3f}" if is_known else "–",  # noqa: RUF001
                color="white" if dark else "black" if is_known else FAINT,
                ha="center",
                va="center",
            )
        axes.set_xticks(np.arange(len(self.columns)) + 0.5, list(map(terminal_text, self.columns)))
        axes.set_yticks(np.arange(len(self.rows)) + 0.5, list(map(terminal_text, self.rows)))
        axes.invert_yaxis()
        axes.set_xlabel(self.x)
        axes.set_ylabel(self.y)


Panel = Curves | Columns | Bars | Radar | Histogram | Plane | Heat
"""A single plot."""


def save_png(file: Path, panels: Sequence[Panel], title: str = "") -> Path:
    """Draw the panels side by side, or in two rows if they are too wide, and return `file`."""
    rows = 1 + (sum(panel.width for panel in panels) > WIDEST_ROW)
    columns = math.ceil(len(panels) / rows)
    widths = [panel.width for panel in panels[:columns]]
    with matplotlib.rc_context(STYLE):
        figure = Figure(figsize=(sum(widths), rows * PNG_HEIGHT))
        grid = figure.add_gridspec(rows, columns, width_ratios=widths)
        for number, panel in enumerate(panels):
            projection = "polar" if isinstance(panel, Radar) else None
            axes = figure.add_subplot(grid[divmod(number, columns)], projection=projection)
            panel.draw(axes)
            axes.set_title(textwrap.fill(panel.title, round(13 * panel.width)))
        _add_legends(figure)
        figure.suptitle(title)
        _show_control_characters(figure)
        # Without a format matplotlib would add a suffix to a name that has none.
        figure.savefig(file, dpi=110, format=file.suffix[1:] or "png")
    return file


def svg(panel: Curves | Columns | Plane | Heat) -> Markup:
    """Render a panel as a self-contained SVG element without IDs that could clash on a page."""
    with matplotlib.rc_context(STYLE):
        height = SVG_HEIGHT if isinstance(panel, Curves | Columns) else PLANE_HEIGHT
        figure = Figure(figsize=(panel.width, height))
        panel.draw(figure.add_subplot())
        for artist in figure.findobj():
            artist.set_clip_on(False)
        _show_control_characters(figure)
        stream = io.StringIO()
        figure.savefig(stream, format="svg", transparent=True)
    root = ElementTree.fromstring(stream.getvalue())
    for element in root.iter():
        element.tag = element.tag.rpartition("}")[2]
        element.attrib = {key.rpartition("}")[2]: value for key, value in element.attrib.items()}
        element.text, element.tail = (element.text or "").strip(), None
        if style := element.get("style"):
            element.set("style", _COLOR.sub(lambda color: f"var(--{VARIABLES[color[0]]})", style))
    for group in root.iter("g"):
        texts = group.attrib.pop("id", "").partition(HOVER)[2]
        marks = group.findall(".//use") or group.findall("path")
        for mark, text in zip(marks, json.loads(texts or "[]"), strict=False):
            ElementTree.SubElement(mark, "title").text = text
    groups = [child for child in root if child.tag == "g"]  # Drop the metadata and style sheet.
    size = {"viewBox": root.attrib["viewBox"], "role": "img", "aria-label": panel.title}
    image = ElementTree.Element("svg", size)
    image.extend(groups)
    return Markup(terminal_text(ElementTree.tostring(image, encoding="unicode")))


def _show_control_characters(figure: Any) -> None:
    """Make control characters visible in all labels. Fonts lack them, and XML forbids them.

    Tick labels are created again when the figure is drawn, so panels escape their own.
    """
    for label in figure.findobj(Text):
        label.set_text(terminal_text(label.get_text()))


def _label(name: str) -> str:
    """Protect a legend entry, because matplotlib hides those that start with an underscore."""
    return f"\N{ZERO WIDTH SPACE}{name}" if name.startswith("_") else name


def _show_on_hover(artist: Any, texts: Sequence[str]) -> None:
    """Attach a tooltip to each of an artist's markers in the SVG output."""
    artist.set_gid(HOVER + json.dumps(texts))


def _add_legends(figure: Any) -> None:
    """Add one legend below the figure if all axes share it, and one per axes otherwise."""
    legends = [axes.get_legend_handles_labels() for axes in figure.axes]
    handles, labels = legends[0]
    if len(legends) > 1 and all(others == labels for _, others in legends):
        entry_inches = 0.8 + 0.085 * max(map(len, labels), default=0)
        columns = min(len(labels), 4, int(figure.get_figwidth() / entry_inches))
        figure.legend(handles, labels, loc="outside lower center", ncols=columns or 1)
        return
    for axes, (_, axes_labels) in zip(figure.axes, legends, strict=True):
        if len(axes_labels) > MAX_INSIDE:
            axes.legend(loc="center left", bbox_to_anchor=(1, 0.5))
        elif axes_labels:
            axes.legend()


def _thinned(points: Sequence[Point]) -> list[Point]:
    """Subsample a curve evenly, keeping its first and last point."""
    chosen = np.linspace(0, len(points) - 1, min(len(points), MAX_POINTS)).round()
    return [points[int(index)] for index in chosen]
