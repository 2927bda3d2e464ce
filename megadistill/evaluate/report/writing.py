"""`megadistill report RUN ...`: prints the tables and writes the plot and the HTML page."""

import os
import sys
from collections.abc import Sequence
from itertools import batched
from pathlib import Path

import pandas as pd
from rich.console import Console, JustifyMethod
from rich.table import Table
from rich.text import Text

from megadistill.common.metrics import read_metrics, recent_metrics
from megadistill.common.utils.terminal import plain_console, plain_text
from megadistill.evaluate.report.answers import SideBySide, answer_tables
from megadistill.evaluate.report.compare import (
    comparison_panels,
    comparison_picture,
    side_by_side,
    write_comparison,
)
from megadistill.evaluate.report.effect import compared_steps, effect_picture, effect_table, effects
from megadistill.evaluate.report.groups import unique_names
from megadistill.evaluate.report.metric_history import History
from megadistill.evaluate.report.page import write_page
from megadistill.evaluate.report.status import alarm_lines
from megadistill.evaluate.report.tradeoff import forgetting_curves, trade_table
from megadistill.launch.rundir import RunDir

FILE_WIDTH = 160
"""Table width in a job's log, where there is no terminal to measure."""
KEY_WIDTH = 28
RUN_WIDTH = 16
"""The characters that a comparison reserves for its first column, and for each run."""


def write_report(runs: Sequence[RunDir], picture: str | None, page: str | None) -> None:
    """Print the table and warnings of a run or of a comparison, and write its plot and page.

    Raises `ValueError` for a run without metrics.
    """
    for run in runs:
        if not recent_metrics(run.metrics_file, 1):
            raise ValueError(
                f"{run.path}: the run has no metrics yet; check it with `megadistill status`"
            )
    console = _console()
    is_comparison = len(runs) > 1
    if is_comparison:
        _print_comparison(console, runs)
    else:
        _print_run(console, runs[0])
    # A comparison with a `page` writes nothing to the runs, which may be a colleague's.
    if not (runs[0].is_read_only or (page and (picture or is_comparison))):
        folder = runs[0].report
        folder.mkdir(mode=0o700, exist_ok=True)
        page = page or str(folder / ("comparison.html" if is_comparison else "report.html"))
        if not picture and (not is_comparison or comparison_panels(runs)):
            picture = str(folder / ("comparison.png" if is_comparison else "effect.png"))
    if picture:
        file = Path(picture)
        drawn = comparison_picture(runs, file) if is_comparison else effect_picture(runs[0], file)
        console.print(f"plot: {drawn}", soft_wrap=True, highlight=False)
    if page:
        file = Path(page)
        written = write_comparison(runs, file) if is_comparison else write_page(runs[0], file)
        console.print(f"page: {written}", soft_wrap=True, highlight=False)
    else:
        note = f"{runs[0].path} is read-only. Use --page and --plot to write those files elsewhere."
        console.print(plain_text(note), soft_wrap=True)


def _print_run(console: Console, run: RunDir) -> None:
    if steps := compared_steps(run):
        title = f"{run.path.name}: held-out metrics at steps {steps}"
        console.print(terminal_table(effect_table(effects(run)), title, num_texts=2))
    else:
        console.print(f"{run.path.name}: no held-out evaluation after training yet")
    for line in _remarks(run):
        console.print(line)


def _print_comparison(console: Console, runs: Sequence[RunDir]) -> None:
    table = side_by_side(runs)
    title = "Settings that differ, and results in nats per token"
    # Runs that do not fit the terminal continue in a further table.
    per_table = max((console.width - KEY_WIDTH) // RUN_WIDTH, 2)
    for columns in batched(range(1, len(runs) + 1), per_table, strict=False):
        part = table.iloc[:, [0, *columns]]
        console.print(terminal_table(part, title, num_texts=len(part.columns)))
    if curves := forgetting_curves(runs):
        title = "NLL gain on held-out answers, and KL to the initial model"
        console.print(terminal_table(trade_table(curves), title, num_texts=3))
    for name, run in zip(unique_names(runs), runs, strict=True):
        for line in _remarks(run):
            console.print(Text.assemble(plain_text(f"{name}: ", "bold"), line))


def _remarks(run: RunDir) -> list[Text]:
    """Return the lines about a run's closed gaps, skipped steps and warnings."""
    history = History(run.look_at_config(), read_metrics(run.metrics_file))
    texts = (*history.gaps.lines(), *history.skip_lines())
    return [*map(plain_text, texts), *alarm_lines(history.warnings.alarms)]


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
        justify: JustifyMethod = "left" if number < num_texts else "right"
        table.add_column(plain_text(head), justify=justify, overflow="fold")
    for row in frame.itertuples(index=False):
        table.add_row(*map(plain_text, row))
    return table
