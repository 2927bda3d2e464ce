"""The page that compares runs: overlaid curves, and results with intervals over seeds."""

from collections.abc import Sequence
from pathlib import Path

import pandas as pd

from megadistill.common.metrics import read_metrics
from megadistill.common.utils.atomic import write_atomic
from megadistill.evaluate.report.curves import compared_curves
from megadistill.evaluate.report.effect import effects
from megadistill.evaluate.report.groups import grouped, unique_names
from megadistill.evaluate.report.page import render, shown
from megadistill.evaluate.report.plots import save_png
from megadistill.evaluate.report.stats import mean_with_ci
from megadistill.evaluate.report.tradeoff import forgetting_curves, trade_table, tradeoff_curves
from megadistill.launch.rundir import RunDir
from megadistill.launch.runtime.attempts import run_state

HEADS = ("runs", "held out", "nats per token", "n", "before", "after", "change")
MAX_PANELS = 6


def write_comparison(runs: Sequence[RunDir], file: Path) -> Path:
    """Write the page that compares `runs`, and return `file`."""
    names = unique_names(runs)
    rows = [read_metrics(run.metrics_file) for run in runs]
    curves = forgetting_curves(runs)
    values = {
        "names": names,
        "states": [run_state(run)[0] for run in runs],
        "steps": [metrics[-1]["step"] if metrics else 0 for metrics in rows],
        "paths": [str(run.path) for run in runs],
        "outcomes": outcomes(runs),
        "trade": trade_table(curves),
        "trade_charts": shown(tradeoff_curves(runs)),
        "charts": shown(compared_curves(list(zip(names, rows, strict=True)))),
    }
    write_atomic(file, render("comparison.html", values))
    return file


def comparison_picture(runs: Sequence[RunDir], file: Path) -> Path:
    """Plot the runs' trade-offs as a PNG, or else their first curves, and return `file`.

    The curves start with the held-out metrics, which are followed by the loss.
    """
    rows = [read_metrics(run.metrics_file) for run in runs]
    curves = compared_curves(list(zip(unique_names(runs), rows, strict=True)))
    panels = tradeoff_curves(runs) or shown(curves)[:MAX_PANELS]
    if not panels:
        raise ValueError("--plot: the runs have not logged any value to plot yet")
    return save_png(file, panels)


def outcomes(runs: Sequence[RunDir]) -> pd.DataFrame:
    """Tabulate each held-out metric for each group of runs that differ only in their seeds."""
    rows = []
    for group, members in grouped(runs).items():
        measured = pd.concat([effects(run) for run in members])
        measured["change"] = measured["after"] - measured["before"]
        for names, repeats in measured.groupby(["name", "direction"], sort=False):
            cells = (mean_with_ci(list(repeats[key])).text for key in ("before", "after", "change"))
            rows.append((group, *names, str(len(repeats)), *cells))
    return pd.DataFrame(rows, columns=HEADS)
