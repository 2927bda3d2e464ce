"""Compares runs: their differing settings and results side by side, and their overlaid curves."""

from collections.abc import Sequence
from pathlib import Path

import pandas as pd

from megadistill.common.metrics import read_metrics, recent_metrics
from megadistill.common.utils.atomic import write_atomic
from megadistill.evaluate.report.curves import compared_curves
from megadistill.evaluate.report.differences import ABSENT, differing_settings, labels
from megadistill.evaluate.report.effect import QUANTITIES, compared_steps, effects
from megadistill.evaluate.report.groups import grouped, unique_names
from megadistill.evaluate.report.page import render, shown
from megadistill.evaluate.report.plots import Curves, save_png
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
        "side_by_side": side_by_side(runs),
        "outcomes": outcomes(runs),
        "trade": trade_table(curves),
        "trade_charts": shown(tradeoff_curves(runs)),
        "charts": shown(compared_curves(list(zip(labels(runs), rows, strict=True)))),
    }
    write_atomic(file, render("comparison.html", values))
    return file


def comparison_panels(runs: Sequence[RunDir]) -> list[Curves]:
    """Build the plots of the runs' trade-offs, or else of their first curves.

    The curves start with the held-out metrics, which are followed by the loss.
    """
    rows = [read_metrics(run.metrics_file) for run in runs]
    curves = compared_curves(list(zip(labels(runs), rows, strict=True)))
    return tradeoff_curves(runs) or [panel for panel in curves if panel.legend][:MAX_PANELS]


def comparison_picture(runs: Sequence[RunDir], file: Path) -> Path:
    """Draw `comparison_panels` as a PNG, and return `file`."""
    panels = comparison_panels(runs)
    if not panels:
        raise ValueError("--plot: the runs have not logged any value to plot yet")
    return save_png(file, panels)


def side_by_side(runs: Sequence[RunDir]) -> pd.DataFrame:
    """Tabulate the settings that differ and then the results, with a column per run."""
    results = [_results(run) for run in runs]
    rows = [[key, *values] for key, values in differing_settings(runs).items()]
    names = dict.fromkeys(name for result in results for name in result)
    rows += [[name, *(result.get(name, ABSENT) for result in results)] for name in names]
    return pd.DataFrame(rows, columns=["", *unique_names(runs)])


def _results(run: RunDir) -> dict[str, str]:
    """Describe how far a run has come, and each held-out metric before and after training."""
    last_step = max((row["step"] for row in recent_metrics(run.metrics_file, 1)), default=0)
    results = {"steps taken": str(last_step)}
    if steps := compared_steps(run):
        results["evaluated at steps"] = steps
    for row in effects(run).itertuples(index=False):
        quantity = "NLL" if row.direction == QUANTITIES["nll"] else f"KL({row.direction})"
        change = f"{row.before:.4f} -> {row.after:.4f} ± {row.after_error:.4f}"
        results[f"held-out {row.name} {quantity}"] = change
    return results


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
