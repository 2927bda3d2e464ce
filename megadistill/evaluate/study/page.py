"""A study's report: an HTML page that links to every run, tables and plots."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from fnmatch import fnmatchcase
from functools import partial
from itertools import product
from pathlib import Path
from typing import Any

import numpy as np
from rich.console import Console
from rich.progress import track

from megadistill.common.metrics import read_metrics
from megadistill.common.utils.atomic import write_atomic
from megadistill.common.utils.escaping import markdown_text
from megadistill.config import StudyConfig
from megadistill.config.study import METHOD, cell_name
from megadistill.evaluate.probe_runs import IN_PICTURE as GRADIENT_METRICS
from megadistill.evaluate.report.curves import FAMILIES, METRICS
from megadistill.evaluate.report.page import render, write_page
from megadistill.evaluate.report.plots import Curves, Heat, Mark, Plane, Point, Series, save_png
from megadistill.evaluate.report.tradeoff import pareto_front
from megadistill.evaluate.study import results
from megadistill.evaluate.study.results import START, Cell
from megadistill.evaluate.study.score_report import ScoreReport
from megadistill.evaluate.tables import ABSENT, RENDERERS, Table, cell_texts
from megadistill.launch.rundir import RunDir
from megadistill.launch.runtime.attempts import run_state

FORMATS = ("md", "csv", "tex")
NATS = "nats per token, lower is better"
GAP = "gap_absolute"
"""A metric that is logged at every step, so it has a curve even if evaluations are rare."""


def write_study(root: Path, config: StudyConfig) -> str:
    """Write the results so far to `root/report`. Return the Markdown table and the page's path."""
    cells = results.read_cells(root, config)
    folder = root / "report"
    root.mkdir(mode=0o700, parents=True, exist_ok=True)
    folder.mkdir(exist_ok=True)
    values: dict[str, Any] = {"name": config.name, "heads": [], "best": {}, "scores": None}
    quantities: list[str] = []
    text = "No run has finished yet.\n"
    if any(cell.done for cell in cells):
        table = results.table_of(cells, config)
        plane = trade(table, config)
        maps = list(heat_maps(table, config))
        by_step = list(curves(cells, table, config))
        for suffix in FORMATS:
            write_atomic(folder / f"table.{suffix}", RENDERERS[suffix](table))
        with_legend = replace(plane, width=2 * plane.width)
        save_png(folder / "trade.png", [with_legend], config.name)
        save_png(folder / "curves.png", by_step, config.name)
        if maps:
            save_png(folder / "heat.png", maps, config.name)
        text = RENDERERS["md"](table)
        columns = table.frame.drop_duplicates("benchmark")
        quantities = columns.benchmark.tolist()
        values |= {
            "heads": columns.title.tolist(),
            "rows": rows_of(table),
            "note": table.note,
            "panels": [plane, *maps, *by_step],
            "costs": results.costs(cells),
            "power": results.power(cells, quantities),
        }
        if config.tuned is not None:
            best = results.table_of(results.tuned(cells, config), config)
            write_atomic(folder / "tuned.md", RENDERERS["md"](best))
            values |= {"tuned": config.tuned, "best": rows_of(best)}
    if (report := ScoreReport.read(root, config)) is not None:
        scores_text, values["scores"] = write_scores(folder, report, config.name)
        text = f"{text}\n{scores_text}"
    runs = described_runs(cells, quantities)
    console = Console(stderr=True)
    values["runs"] = list(track(runs, "Writing run reports", len(config.runs()), console=console))
    write_atomic(folder / "study.html", render("study.html", values))
    return f"{text}\npage: {folder / 'study.html'}"


def write_scores(folder: Path, report: ScoreReport, title: str) -> tuple[str, dict[str, Any]]:
    """Write the benchmarks' tables and plots. Return their Markdown and the template's values."""
    table = report.table()
    comparisons = list(report.comparisons())
    text = RENDERERS["md"](table)
    for rows in comparisons:
        columns = next(iter(rows.values()))
        lines = [["system", *map(markdown_text, columns)], ["---"] * (1 + len(columns))]
        lines += [[markdown_text(name), *row.values()] for name, row in rows.items()]
        text += "\n" + "".join(f"| {' | '.join(line)} |\n" for line in lines)
    write_atomic(folder / "scores.md", text)
    for suffix in ("csv", "tex"):
        write_atomic(folder / f"scores.{suffix}", RENDERERS[suffix](table))
    by_step = list(report.curves())
    if by_step:
        save_png(folder / "score_curves.png", by_step, title)
    planes = [plane] if (plane := report.plane()) else []
    if plane:
        save_png(folder / "score_trade.png", [replace(plane, width=1.5 * plane.width)], title)
    return text, {
        "heads": table.frame.drop_duplicates("benchmark").title.tolist(),
        "rows": rows_of(table),
        "note": table.note,
        "comparisons": comparisons,
        "panels": [*planes, *by_step],
    }


def described_runs(cells: Sequence[Cell], quantities: Sequence[str]) -> Iterator[Mapping[str, Any]]:
    """Yield the template values of each run: its state, its means and a link to its report."""
    for cell in cells:
        for seed, run in cell.runs.items():
            progress = run.read_progress()
            entry = {"cell": cell.name, "seed": seed, "step": progress.step, "path": str(run.path)}
            if progress.done:
                values = results.read_values(run, run.exported_step(progress.step))
                means = {
                    key: f"{values[key].mean():.4f}" if key in values else ABSENT
                    for key in quantities
                }
                yield entry | {"state": "done", "page": page_of(run), "values": means}
            else:
                yield entry | {"state": run_state(run)[0], "page": "", "values": {}}


def page_of(run: RunDir) -> str:
    """Write the run's report if it is missing or stale, and return a relative link to it."""
    file = run.report / "report.html"
    if not file.exists() or file.stat().st_mtime < run.metrics_file.stat().st_mtime:
        write_page(run, file)
    return f"../runs/{run.path.name}/report/report.html"


def rows_of(table: Table) -> dict[str, list[str]]:
    """Format each system's scores, in column order."""
    frame = table.frame.assign(text=cell_texts(table.frame, "{score} [{low}, {high}] {mark}", "{}"))
    return {system: frame.text[frame.system == system].tolist() for system in table.systems}


def trade(table: Table, config: StudyConfig) -> Plane:
    """Plot recovery against preservation, with the Pareto front of the cells."""
    frame = table.frame.dropna(subset="score").set_index(["benchmark", "system"])
    recovered, preserved = (frame.loc[quantity] for quantity in config.trade)
    marks = [
        Mark(
            system,
            tuple(recovered.loc[system, ["score", "low", "high"]]),
            tuple(preserved.loc[system, ["score", "low", "high"]]),
        )
        for system in table.systems
        if system in recovered.index
    ]
    x, y = (f"{scores.title.iloc[0]}\n{NATS}" for scores in (recovered, preserved))
    front = pareto_front((mark.x[0], mark.y[0]) for mark in marks if mark.name != START)
    return Plane(title="trade-off", x=x, y=y, marks=marks, line=front)


def heat_maps(table: Table, config: StudyConfig) -> Iterator[Heat]:
    """Yield heat maps of the `trade` metrics over the last two factors that vary.

    There is one map per metric and per combination of the other factors' levels.
    """
    factors = {METHOD: list(config.methods)} | {
        name: list(levels) for name, levels in config.factors.items()
    }
    varied = [name for name, levels in factors.items() if len(levels) > 1]
    if len(varied) < 2:
        return
    *others, rows, columns = varied
    scores = table.frame.set_index(["benchmark", "system"])
    fixed = {name: levels[0] for name, levels in factors.items()}
    for other_levels in product(*(factors[name] for name in others)):
        cell = fixed | dict(zip(others, other_levels, strict=True))
        for quantity in config.trade:
            values = [
                [
                    scores.score.get(
                        (quantity, cell_name(cell | {rows: row, columns: column})), np.nan
                    )
                    for column in factors[columns]
                ]
                for row in factors[rows]
            ]
            title = scores.title[quantity].iloc[0]
            yield Heat(
                title=", ".join([title, *other_levels]),
                x=f"{columns}\n{NATS}",
                y=rows,
                columns=factors[columns],
                rows=factors[rows],
                values=values,
            )


def curves(cells: Sequence[Cell], table: Table, config: StudyConfig) -> Iterator[Curves]:
    """Yield curves of the `trade` metrics, each branch's gap and the gradient metrics by step.

    Each curve is the mean over a cell's finished runs.
    """
    titles = table.frame.drop_duplicates("benchmark").set_index("benchmark").title
    plot_titles = {f"heldout/{name}": f"{titles[name]}, nats per token" for name in config.trade}
    logged = {key: None for cell in cells for run in cell.done.values() for key in metrics_of(run)}
    families = {f"*/{GAP}": METRICS[GAP]} | {
        pattern: FAMILIES[pattern] for pattern in GRADIENT_METRICS
    }
    for pattern, title in families.items():
        for key in filter(partial(fnmatchcase, pat=pattern), logged):
            plot_titles[key] = f"{key.removeprefix('probe/').split('/')[0]}: {title}"
    for key, title in plot_titles.items():
        series = []
        for index, cell in enumerate(cells):
            if points := [Point(*point) for point in results.trajectory(cell, key)]:
                series.append(Series(cell.name, points, index))
        yield Curves(title=title, series=series)


def metrics_of(run: RunDir) -> Iterator[str]:
    """Yield the names of the metrics that a run has logged."""
    return (key for row in read_metrics(run.metrics_file) for key in row)
