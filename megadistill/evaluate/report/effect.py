"""A run's held-out metrics before and after training, as a table and a plot."""

from pathlib import Path

import pandas as pd

from megadistill.common.metrics import Row, read_metrics
from megadistill.evaluate.report.curves import heldout_names, measured_rows, run_curves
from megadistill.evaluate.report.plots import save_png
from megadistill.launch.rundir import RunDir

QUANTITIES = {
    "reverse_kl": "student ‖ teacher",
    "forward_kl": "teacher ‖ student",
    "nll": "reference answers",
}
"""Held-out metric -> its label in tables."""
PARTS = ("", "_stderr")
IN_PICTURE = ("heldout", "likelihood", "gap_absolute", "selected_fraction")
"""The curves that `effect_picture` shows, if the run has them."""
HEADS = ("held out", "nats per token", "before", "after", "change")


def effects(run: RunDir) -> pd.DataFrame:
    """Tabulate the held-out metrics that the first and the last evaluation both have.

    The table is empty until there has been a second evaluation to compare the first with. If the
    run has exported an earlier step as its best, that step takes the place of the last.
    """
    rows = _evaluations(run)
    columns = ["name", "direction", "before", "before_error", "after", "after_error"]
    records = [
        (name, label, *(row[f"{key}{part}"] for row in (rows[0], rows[-1]) for part in PARTS))
        for name in heldout_names(rows)
        for quantity, label in QUANTITIES.items()
        if len(rows) > 1 and (key := f"heldout/{name}/{quantity}") in rows[0] and key in rows[-1]
    ]
    return pd.DataFrame(records, columns=columns)


def compared_steps(run: RunDir) -> str | None:
    """Name the two steps that `effects` compares, if there are two."""
    rows = _evaluations(run)
    return f"{rows[0]['step']} and {rows[-1]['step']}" if len(rows) > 1 else None


def _evaluations(run: RunDir) -> list[Row]:
    rows = measured_rows(read_metrics(run.metrics_file))
    exported = run.exported_step(0)
    return [row for row in rows if not exported or row["step"] <= exported]


def effect_table(found: pd.DataFrame) -> pd.DataFrame:
    """Format the metrics before and after training, with their standard errors."""
    rows = [
        (
            row.name,
            row.direction,
            f"{row.before:.4f} ± {row.before_error:.4f}",
            f"{row.after:.4f} ± {row.after_error:.4f}",
            _change(row.before, row.after),
        )
        for row in found.itertuples(index=False)
    ]
    return pd.DataFrame(rows, columns=HEADS)


def effect_picture(run: RunDir, file: Path) -> Path:
    """Plot the run's main curves, or else its loss, as a PNG, and return `file`."""
    curves = run_curves(read_metrics(run.metrics_file))
    panels = [curves[name] for name in IN_PICTURE if curves[name].legend]
    return save_png(file, panels or [curves["loss"]], run.path.name)


def _change(before: float, after: float) -> str:
    """Format a relative change, or an absolute one if the metric started at zero."""
    return f"{(after - before) / before:+.0%}" if before > 1e-6 else f"{after - before:+.4f}"
