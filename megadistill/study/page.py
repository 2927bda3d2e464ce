"""What a study has found: a page whose numbers lead to their runs, tables as Markdown and LaTeX, pictures."""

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

from megadistill.config import StudyConfig
from megadistill.config.study import METHOD, cell_name
from megadistill.evaluate.probe_runs import IN_PICTURE as PROBED
from megadistill.evaluate.tables import ABSENT, RENDERERS, Table, cell_texts
from megadistill.launch.runtime.attempts import run_state
from megadistill.metrics import read_metrics
from megadistill.report.curves import FAMILIES, METRICS
from megadistill.report.page import render, write_page
from megadistill.report.plots import Curves, Heat, Mark, Plane, Point, Series, save_png
from megadistill.report.tradeoff import pareto_front
from megadistill.rundir import RunDir
from megadistill.study import results
from megadistill.study.results import START, Cell
from megadistill.support.atomic import write_atomic

FORMATS = ("md", "csv", "tex")
NATS = "nats per token, less is better"
GAP = "gap_absolute"
"""Every step measures it on new responses, so that it has a curve even where runs are seldom evaluated."""


def write_study(root: Path, config: StudyConfig) -> str:
    """Write all that is known by now to `root/report`; returns the table as Markdown, and where the page is."""
    cells = results.read_cells(root, config)
    folder = root / "report"
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    values: dict[str, Any] = {"name": config.name, "heads": [], "best": {}}
    quantities: list[str] = []
    text = "no run is finished yet\n"
    if any(cell.done for cell in cells):
        table = results.table_of(cells, config)
        plane, maps = trade(table, config), list(heat_maps(table, config))
        by_step = list(curves(cells, table, config))
        for suffix in FORMATS:
            write_atomic(folder / f"table.{suffix}", RENDERERS[suffix](table))
        with_legend = replace(plane, width=2 * plane.width)
        save_png(folder / "trade.png", [with_legend], config.name)
        save_png(folder / "curves.png", by_step, config.name)
        if maps:
            save_png(folder / "heat.png", maps, config.name)
        text = RENDERERS["md"](table)
        heads = table.frame.drop_duplicates("benchmark")
        quantities = heads.benchmark.tolist()
        values |= {
            "heads": heads.title.tolist(),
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
    runs, console = described_runs(cells, quantities), Console(stderr=True)
    values["runs"] = list(track(runs, "pages of runs", len(config.runs()), console=console))
    write_atomic(folder / "study.html", render("study.html", values))
    return f"{text}\npage: {folder / 'study.html'}"


def described_runs(cells: Sequence[Cell], quantities: Sequence[str]) -> Iterator[Mapping[str, Any]]:
    """Each run for the page (any: a template reads it): its state, its means, and where its own page is."""
    for cell in cells:
        for seed, run in cell.runs.items():
            progress = run.read_progress()
            found = {"cell": cell.name, "seed": seed, "step": progress.step, "path": str(run.path)}
            if progress.done:
                values = results.read_values(run, progress.step)
                means = {
                    key: f"{values[key].mean():.4f}" if key in values else ABSENT
                    for key in quantities
                }
                yield found | {"state": "done", "page": page_of(run), "values": means}
            else:
                yield found | {"state": run_state(run)[0], "page": "", "values": {}}


def page_of(run: RunDir) -> str:
    """The run's own page, written where there is none yet, as the study's page refers to it."""
    file = run.report / "report.html"
    if not file.exists() or file.stat().st_mtime < run.metrics_file.stat().st_mtime:
        write_page(run, file)
    return f"../runs/{run.path.name}/report/report.html"


def rows_of(table: Table) -> dict[str, list[str]]:
    """System -> its numbers as people read them, in the order of the quantities."""
    frame = table.frame.assign(text=cell_texts(table.frame, "{score} [{low}, {high}] {mark}", "{}"))
    return {system: frame.text[frame.system == system].tolist() for system in table.systems}


def trade(table: Table, config: StudyConfig) -> Plane:
    """Recovery against preservation, and the cells that no other beats in both."""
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
    x, y = (f"{found.title.iloc[0]}\n{NATS}" for found in (recovered, preserved))
    front = pareto_front((mark.x[0], mark.y[0]) for mark in marks if mark.name != START)
    return Plane(title="trade-off", x=x, y=y, marks=marks, line=front)


def heat_maps(table: Table, config: StudyConfig) -> Iterator[Heat]:
    """The traded quantities over the two last factors with several levels, for each level of the others."""
    factors = {METHOD: list(config.methods)} | {n: list(own) for n, own in config.factors.items()}
    varied = [name for name, levels in factors.items() if len(levels) > 1]
    if len(varied) < 2:
        return
    *others, rows, columns = varied
    scores = table.frame.set_index(["benchmark", "system"])
    fixed = {name: levels[0] for name, levels in factors.items()}
    for chosen in product(*(factors[name] for name in others)):
        at = fixed | dict(zip(others, chosen, strict=True))
        for quantity in config.trade:
            values = [
                [
                    scores.score.get(
                        (quantity, cell_name(at | {rows: row, columns: column})), np.nan
                    )
                    for column in factors[columns]
                ]
                for row in factors[rows]
            ]
            title = scores.title[quantity].iloc[0]
            yield Heat(
                title=", ".join([title, *chosen]),
                x=f"{columns}\n{NATS}",
                y=rows,
                columns=factors[columns],
                rows=factors[rows],
                values=values,
            )


def curves(cells: Sequence[Cell], table: Table, config: StudyConfig) -> Iterator[Curves]:
    """By step the traded quantities, each branch's gap and what was probed; means over finished runs."""
    titles = table.frame.drop_duplicates("benchmark").set_index("benchmark").title
    wanted = {f"heldout/{name}": f"{titles[name]}, nats per token" for name in config.trade}
    logged = {key: None for c in cells for run in c.done.values() for key in metrics_of(run)}
    families = {f"*/{GAP}": METRICS[GAP]} | {pattern: FAMILIES[pattern] for pattern in PROBED}
    for pattern, title in families.items():
        for key in filter(partial(fnmatchcase, pat=pattern), logged):
            wanted[key] = f"{key.removeprefix('probe/').split('/')[0]}: {title}"
    for key, title in wanted.items():
        drawn = [(c.name, list(results.trajectory(c, key)), n) for n, c in enumerate(cells)]
        series = [Series(name, [Point(*at) for at in path], n) for name, path, n in drawn if path]
        yield Curves(title=title, series=series)


def metrics_of(run: RunDir) -> Iterator[str]:
    """Names of all that a run has logged."""
    return (key for row in read_metrics(run.metrics_file) for key in row)
