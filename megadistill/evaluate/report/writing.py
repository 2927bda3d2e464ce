"""`megadistill report RUN ...`: prints the tables and writes the plot and the HTML page."""

import os
import sys
from collections.abc import Sequence
from pathlib import Path

import pandas as pd
from rich.console import Console
from rich.table import Table

from megadistill.common.metrics import read_metrics
from megadistill.common.utils.terminal import plain_console, plain_text
from megadistill.evaluate.report.answers import SideBySide, answer_tables
from megadistill.evaluate.report.compare import comparison_picture, write_comparison
from megadistill.evaluate.report.curves import measured_rows
from megadistill.evaluate.report.effect import effect_picture, effect_table, effects
from megadistill.evaluate.report.metric_history import History
from megadistill.evaluate.report.page import write_page
from megadistill.evaluate.report.status import alarm_lines
from megadistill.evaluate.report.tradeoff import forgetting_curves, trade_table
from megadistill.launch.rundir import RunDir

FILE_WIDTH = 160
"""Table width in a job's log, where there is no terminal to measure."""


def write_report(runs: Sequence[RunDir], picture: str | None, page: str | None) -> None:
    """Print each run's table and warnings, and write a run's plot and page, or a comparison.

    A comparison gets a plot only if `picture` is given. Raises `ValueError` for a run without
    metrics.
    """
    console = _console()
    first = runs[0]
    for run in runs:
        rows = read_metrics(run.metrics_file)
        if not rows:
            raise ValueError(
                f"{run.path}: the run has no metrics yet; check it with `megadistill status`"
            )
        run.report.mkdir(mode=0o700, exist_ok=True)
        steps = [row["step"] for row in measured_rows(rows)]
        if len(steps) > 1:
            title = f"{run.path.name}: held-out metrics at steps {steps[0]} and {steps[-1]}"
            console.print(terminal_table(effect_table(effects(run)), title, num_texts=2))
        else:
            message = f"{run.path.name}: no held-out evaluation after training yet"
            console.print(message)
        history = History(run.look_at_config(), rows)
        texts = (*history.gaps.lines(), *history.skip_lines())
        for line in (*map(plain_text, texts), *alarm_lines(history.warnings.alarms)):
            console.print(line)
    if len(runs) > 1:
        curves = forgetting_curves(runs)
        if curves:
            title = "NLL gain on held-out answers, and KL to the initial model"
            console.print(terminal_table(trade_table(curves), title, num_texts=3))
        if picture:
            drawn = comparison_picture(runs, Path(picture))
            console.print(f"plot: {drawn}", soft_wrap=True, highlight=False)
        written = write_comparison(runs, Path(page or first.report / "comparison.html"))
    else:
        drawn = effect_picture(first, Path(picture or first.report / "effect.png"))
        console.print(f"plot: {drawn}", soft_wrap=True, highlight=False)
        written = write_page(first, Path(page or first.report / "report.html"))
    console.print(f"page: {written}", soft_wrap=True, highlight=False)


def print_answers(run: RunDir, answers: SideBySide) -> None:
    """Print a run's answers before and after training, side by side."""
    _console().print(*answer_tables(run.path.name, answers), sep="\n")


def _console() -> Console:
    has_width = sys.stdout.isatty() or "COLUMNS" in os.environ
    return plain_console(width=None if has_width else FILE_WIDTH)


def terminal_table(frame: pd.DataFrame, title: str, num_texts: int) -> Table:
    """Build a terminal table in which all but the first `num_texts` columns are right-aligned."""
    table = Table(title=plain_text(title, "table.title"))
    for number, head in enumerate(frame.columns):
        table.add_column(head, justify="left" if number < num_texts else "right")
    for row in frame.itertuples(index=False):
        table.add_row(*map(plain_text, row))
    return table
