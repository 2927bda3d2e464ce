"""Writes `report.html`, a self-contained page about one run. All values are HTML-escaped."""

import time
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import jinja2
from markupsafe import Markup

from megadistill.common.metrics import read_metrics
from megadistill.common.utils.atomic import write_atomic
from megadistill.common.utils.escaping import terminal_text
from megadistill.config.core_yaml import read_yaml
from megadistill.config.credentials import hide_in_text, shareable
from megadistill.evaluate.report.answers import read_answers
from megadistill.evaluate.report.curves import phase_timeline, run_curves
from megadistill.evaluate.report.effect import effect_table, effects
from megadistill.evaluate.report.gap_closure import with_closed_gaps
from megadistill.evaluate.report.ledger import cost_ledger, ledger_table
from megadistill.evaluate.report.metric_history import History
from megadistill.evaluate.report.noise import noise_lines
from megadistill.evaluate.report.plots import Columns, Curves, svg
from megadistill.evaluate.report.samples import SHADE_BOUNDS, sample_groups
from megadistill.launch.rundir import RunDir
from megadistill.launch.runtime.attempts import (
    last_error,
    last_writes,
    read_attempts,
    read_nodes,
    run_state,
)
from megadistill.launch.workflow.on_export import read_evaluations

TEMPLATES = Path(__file__).parent / "templates"
MAX_ATTEMPTS = 100
"""Number of most recent attempts to show."""
MAX_DETAIL = 4000
"""Number of characters to show from the end of a failed process's log."""


def write_page(run: RunDir, file: Path) -> Path:
    """Write the page of a run, whether or not it has finished, and return `file`."""
    config = run.look_at_config()
    rows = read_metrics(run.metrics_file)
    history = History(config, rows)
    state, why = run_state(run)
    progress = run.read_progress()
    attempts = read_attempts(run)
    values = {
        "name": run.path.name,
        "state": state,
        "why": why,
        "step": progress.step,
        "steps": progress.steps or config.steps,
        "attempts": attempts[-MAX_ATTEMPTS:],
        "num_attempts": len(attempts),
        "written": last_writes(run),
        "last_error": last_error(run),
        "alarms": history.warnings.alarms,
        "gaps": history.gaps.lines(),
        "skips": history.skip_lines(),
        "noise": noise_lines(rows),
        "nodes": read_nodes(run),
        "evaluations": read_evaluations(run),
        "effects": effect_table(effects(run)),
        "answers": read_answers(run, run.exported_step(config.steps)),
        "charts": shown(run_curves(list(with_closed_gaps(config, rows))).values()),
        "timeline": shown([phase_timeline(rows)]),
        "costs": ledger_table(cost_ledger(run, config)),
        "groups": sample_groups(run, config),
        "bounds": SHADE_BOUNDS,
        "settings": shareable(read_yaml(run.config_file.read_text(encoding="utf-8"))),
    }
    write_atomic(file, render("run.html", values))
    return file


def render(template: str, values: dict[str, Any]) -> str:
    """Render one of this package's templates, escaping every value."""
    environment = jinja2.Environment(
        loader=jinja2.FileSystemLoader(TEMPLATES),
        autoescape=True,
        undefined=jinja2.StrictUndefined,
        trim_blocks=True,
        lstrip_blocks=True,
        finalize=_printable,
    )
    environment.filters["svg"] = svg
    environment.filters["number"] = number
    environment.filters["moment"] = moment
    environment.filters["no_secrets"] = hide_in_text
    environment.filters["tail"] = lambda text: text[-MAX_DETAIL:]
    return environment.get_template(template).render(**values, now=time.time())


def _printable(value: object) -> str:
    """Make a value's control characters visible, which autoescaping leaves alone."""
    return value if isinstance(value, Markup) else terminal_text(str(value).replace("\r\n", "\n"))


def shown(panels: Iterable[Curves | Columns]) -> list[Curves | Columns]:
    """Drop the panels that have no data."""
    return [panel for panel in panels if panel.legend]


def number(value: float | None, pattern: str = ",.1f") -> str:
    """Format a number for a table, or a dash if it is unknown."""
    return "-" if value is None else format(value, pattern)


def moment(seconds: float | None) -> str:
    """Format a Unix timestamp in the local time zone."""
    if seconds is None:
        return "-"
    return time.strftime("%Y-%m-%d %H:%M:%S %Z", time.localtime(seconds))
