"""Rendering of a comparison table as Markdown, CSV, LaTeX, HTML and a plot."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd

from megadistill.common.utils.escaping import (
    csv_text,
    html_text,
    latex_text,
    markdown_text,
)
from megadistill.evaluate.protocol import Block
from megadistill.evaluate.report import plots, stats

BLOCKS: dict[Block, str] = {
    "general": "General",
    "domain": "Domain",
    "reward": "Environments",
    "heldout": "Held out (nats per token, lower is better)",
}
ABSENT = "–"  # noqa: RUF001 - an en dash, as is usual in tables
AVERAGE = "average"
COVERAGE = {True: "", False: " (part)", None: " (possibly part)"}
"""A summary's `whole_set` -> the suffix of the benchmark's title."""
POINTS = "score, points"
REWARD = "mean reward"
NATS = "nats per token, lower is better"
UNITS = {POINTS: "scores in points", REWARD: "mean rewards", NATS: "KL and NLL in nats"}
"""A unit's title in a plot -> its description in a caption."""
RADAR_FROM = 3
"""Minimum number of benchmarks for a radar chart."""
COLUMNS = (
    "system",
    "block",
    "benchmark",
    "title",
    "items",
    "is_share",
    "higher_is_better",
    "score",
    "low",
    "high",
    "p_adjusted",
    "answers",
    "holes",
    "remark",
    "coverage",
)
"""Columns of a table's data frame.

`holes` is the number of missing answers, and `remark` lists the missing and truncated ones. If
`score` is NaN, `remark` gives the reason. `coverage` is a value of `COVERAGE`.
"""
STYLE = (
    "table{border-collapse:collapse;font-family:sans-serif}td,th{padding:.3em .8em;"
    "border-bottom:1px solid #ccc}"
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Table:
    """Scores and the significance of their differences from the baseline (the first system)."""

    frame: pd.DataFrame
    """One row per score, with `COLUMNS`, `is_best` and `mark`.

    `mark` is `+` if the score is significantly better than the baseline's, and `-` if it is
    significantly worse.
    """
    systems: Sequence[str]
    confidence: float
    remarks: Sequence[str] = ()
    """Notes printed below the table."""

    @property
    def note(self) -> str:
        """The caption, which explains the units and significance markers."""
        return self.caption(str)

    def caption(self, escape: Callable[[str], str]) -> str:
        """Build the caption, applying `escape` to the parts that can hold users' text."""
        level = 1 - self.confidence
        units = ", ".join(text for unit, text in UNITS.items() if unit in set(_units(self.frame)))
        units = units[:1].upper() + units[1:]
        notes = [f"{units}, with {self.confidence:.0%} confidence intervals."]
        if len(self.systems) > 1:
            notes.append(
                f"+ / -: significantly better / worse than {escape(self.systems[0])} at level "
                f"{level:.2g} (paired tests on the same items, Holm-corrected over the table)."
            )
        cells = zip(_units(self.frame), self.frame.remark, strict=True)
        truncated = {unit for unit, remark in cells if "truncated" in str(remark)}
        if truncated - {REWARD}:
            notes.append("Truncated answers reached `max_tokens`.")
        if REWARD in truncated:
            notes.append("Truncated episodes ended at `max_tokens` or `max_turn_tokens`.")
        return " ".join([*notes, *map(escape, self.remarks)])


def mark(rows: Sequence[Mapping[str, Any]], confidence: float) -> pd.DataFrame:
    """Build a table's data frame: adjust the p-values, and mark significant and best scores.

    Within each benchmark, the baseline's row must come first and have a p-value of NaN.
    """
    frame = pd.DataFrame(rows, columns=COLUMNS)
    frame["coverage"] = [row.get("coverage", "") for row in rows]
    frame["p_adjusted"] = stats.holm(frame.p_adjusted.tolist())
    frame["rank"] = np.where(frame.higher_is_better, 1, -1) * frame.score
    ranks = frame.groupby("benchmark")["rank"]
    # A row has a p-value only if the baseline has a score, so "first" is the baseline's.
    signs = np.where(frame["rank"] > ranks.transform("first"), "+", "-")
    frame["mark"] = np.where(frame.p_adjusted < 1 - confidence, signs, "")
    frame["is_best"] = (frame["rank"] == ranks.transform("max")) & (ranks.transform("count") > 1)
    blocks = frame.block.map(list(BLOCKS).index)
    return frame.loc[blocks.sort_values(kind="stable").index]


def markdown(table: Table) -> str:
    """Render Markdown with one row per system and the best score of each column in bold."""
    frame = _formatted_cells(
        table, "{score} [{low}, {high}] {mark}", "**{}**", "{title} (n={items})", markdown_text
    )
    averages = [AVERAGE + suffix for suffix in COVERAGE.values()]
    headers = [f"{block} {title}" if title in averages else title for block, title in frame.columns]
    lines = [["system", *headers], ["---"] * (1 + len(headers)), *frame.reset_index().to_numpy()]
    rows = ["| " + " | ".join(line) + " |" for line in lines]
    return "\n".join([*rows, "", table.caption(markdown_text), ""])


def comma_separated(table: Table) -> str:
    """Render CSV with one row per score."""
    systems = pd.Categorical(table.frame.system, table.systems)
    scaled = _in_display_units(table.frame).map("{:.4f}".format, na_action="ignore")
    frame = table.frame.assign(system=systems, **scaled).sort_values("system", kind="stable")
    frame["p_adjusted"] = frame.p_adjusted.map("{:.6g}".format, na_action="ignore")
    frame["remark"] = (frame.remark + frame.coverage).str.strip()
    for name in ("system", "benchmark", "remark"):
        frame[name] = [csv_text(text) for text in frame[name]]
    names = ["system", "block", "benchmark", "items", "score", "low", "high", "p_adjusted", "mark"]
    names += ["answers", "holes", "remark"]
    return str(frame[names].to_csv(index=False))


def latex(table: Table) -> str:
    """Render a LaTeX booktabs table."""
    cell_format = r"{score}$^{{{mark}}}$ {{\scriptsize [{low}, {high}]}}"
    frame = _formatted_cells(table, cell_format, r"\textbf{{{}}}", "{title}", latex_text)
    text = frame.to_latex(
        escape=False, column_format="l" + "c" * frame.shape[1], multicolumn_format="c"
    )
    return f"{text}% {table.caption(latex_text)}\n".replace("$^{}$", "").replace(ABSENT, "--")


def hypertext(table: Table) -> str:
    """Render a self-contained HTML page."""
    cell_format = "{score}<sup>{mark}</sup> <small>[{low}, {high}]</small>"
    frame = _formatted_cells(table, cell_format, "<b>{}</b>", "{title}", html_text)
    return (
        f'<!doctype html><meta charset="utf-8"><style>{STYLE}</style>\n'
        f"{frame.to_html(escape=False, border=0)}\n<p>{html_text(table.note)}</p>\n"
    )


RENDERERS: Mapping[str, Callable[[Table], str]] = {
    "md": markdown,
    "csv": comma_separated,
    "tex": latex,
    "html": hypertext,
}


def draw(table: Table, file: Path) -> Path:
    """Plot the scores as bars with confidence intervals, with one panel per unit.

    Add a radar chart if enough benchmarks in points have a score for every system.
    """
    scored = table.frame.dropna(subset="score")
    scaled = _in_display_units(scored).itertuples(index=False, name=None)
    cells = dict(zip(zip(scored.system, scored.benchmark, strict=True), scaled, strict=True))
    panels: list[plots.Panel] = []
    radar: list[plots.Panel] = []
    for unit in UNITS:
        columns = table.frame[_units(table.frame) == unit].drop_duplicates("benchmark")
        names = columns.benchmark.tolist()
        bars = {s: [cells.get((s, name)) for name in names] for s in table.systems}
        if names:
            panels.append(plots.Bars(title=unit, heads=columns.title.tolist(), series=bars))
        maximized = columns[columns.higher_is_better]
        complete = [
            (name, title)
            for name, title in zip(maximized.benchmark, maximized.title, strict=True)
            if all((system, name) in cells for system in table.systems)
        ]
        if unit == POINTS and len(complete) >= RADAR_FROM:
            shapes = {s: [cells[s, name][0] for name, _ in complete] for s in table.systems}
            titles = [title for _, title in complete]
            radar = [plots.Radar(title="relative to the best", heads=titles, series=shapes)]
    return plots.save_png(file, panels + radar)


def _units(frame: pd.DataFrame) -> pd.Series:
    """Return the unit of each score."""
    return frame.is_share.map({True: POINTS, False: NATS}).mask(frame.block == "reward", REWARD)


def _in_display_units(frame: pd.DataFrame) -> pd.DataFrame:
    """Return the scores and their interval bounds in their units."""
    scale = np.where(frame.is_share, 100.0, 1.0)
    return frame[["score", "low", "high"]].mul(scale, axis=0)


def _formatted_cells(
    table: Table,
    cell_format: str,
    best_format: str,
    header_format: str,
    escape: Callable[[str], str],
) -> pd.DataFrame:
    """Format the cells, with a row per system and a column per (block, title).

    Each block in points gets an average column. The others do not, because an average of different
    environments' rewards, or of divergences from different models, is meaningless.
    """
    frame = table.frame.assign(remark=table.frame.remark.map(escape))
    frame["text"] = cell_texts(frame, cell_format, best_format)
    blocks = {}
    for block, rows in frame.groupby("block", sort=False):
        columns = rows.drop_duplicates("benchmark")
        wide = rows.pivot(index="system", columns="benchmark").reindex(table.systems)
        cells = wide["text"][columns.benchmark].fillna(ABSENT)
        titles = zip(map(escape, columns.title), columns["items"], strict=True)
        cells.columns = [header_format.format(title=title, items=items) for title, items in titles]
        if rows.is_share.all():
            maximized = columns.benchmark[columns.higher_is_better]
            average = 100 * wide["score"][maximized].mean(axis=1, skipna=False)
            texts = [ABSENT if np.isnan(mean) else f"{mean:.1f}" for mean in average]
            suffix = min(filter(None, columns.coverage[columns.higher_is_better]), default="")
            cells.insert(cells.shape[1], AVERAGE + suffix, texts, allow_duplicates=True)
        blocks[BLOCKS[block]] = cells
    return (
        pd.concat(blocks, axis=1)
        .rename(index=escape)
        .rename_axis(index=None, columns=["", "system"])
    )


def cell_texts(frame: pd.DataFrame, cell: str, best: str) -> list[str]:
    """Format each score with its confidence interval, significance marker and remark."""
    texts = []
    for row, scaled in zip(
        frame.itertuples(), _in_display_units(frame).to_dict("records"), strict=True
    ):
        pattern = "{:.1f}" if row.is_share else "{:.3f}"
        numbers = {name: pattern.format(value) for name, value in scaled.items()}
        text = cell.format(mark=row.mark, **numbers).strip()
        text = best.format(text) if row.is_best else text
        suffix = f" ({row.remark})" if row.remark else ""
        texts.append(row.remark if np.isnan(row.score) else text + suffix)
    return texts
