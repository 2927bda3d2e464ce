"""`megadistill status RUN`: shows a run's progress, once or until it ends."""

import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any

from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.progress_bar import ProgressBar
from rich.table import Table
from rich.text import Text

from megadistill.common.metrics import MetricFollower, Row, recent_metrics
from megadistill.common.utils.escaping import shell_word
from megadistill.common.utils.terminal import plain_console, plain_text
from megadistill.evaluate.report.alarms import Alarm, closing_lines, counted
from megadistill.evaluate.report.metric_history import LAST_ROWS, History
from megadistill.evaluate.report.noise import noise_lines
from megadistill.launch.run_result import REASONS
from megadistill.launch.rundir import RunDir
from megadistill.launch.runtime.attempts import (
    NodeStatus,
    last_activity_time,
    last_error,
    last_writes,
    queue_backoff,
    queue_state,
    read_attempts,
    read_nodes,
    run_state,
)
from megadistill.launch.workflow.on_export import read_evaluations

COLUMNS = (
    ("step", "step", "{:d}"),
    ("branch", "phase", "{}"),
    ("loss", "loss", "{:+.4f}"),
    ("gap", "gap", "{:+.3f}"),
    ("reward", "reward", "{:.3f}"),
    ("selected_fraction", "selected", "{:.0%}"),
    ("grad_norm", "grad norm", "{:.2f}"),
    ("rollout/tokens_per_s", "rollout tok/s", "{:.0f}"),
    ("train/tokens_per_s", "train tok/s", "{:.0f}"),
    ("time/step", "s/step", "{:.1f}"),
)
"""Metric, heading and format. In a single-branch step, the branch's own metric is the fallback."""

OF_BRANCH = (
    ("step", "step", "{:d}"),
    ("{branch}/token_share", "tokens", "{:.0%}"),
    ("{branch}/gap", "gap", "{:+.3f}"),
    ("{branch}/gap_absolute", "|gap|", "{:.3f}"),
    ("{branch}/gap_positive", "gap+", "{:.3f}"),
    ("{branch}/fixed/nll", "fixed NLL", "{:.3f}"),
    ("{branch}/aligned_fraction", "aligned", "{:.0%}"),
    ("{branch}/reward", "reward", "{:.3f}"),
    ("{branch}/unscored_fraction", "unscored", "{:.1%}"),
    ("{branch}/selected_fraction", "selected", "{:.0%}"),
    ("{branch}/student_mass", "in top K", "{:.0%}"),
    ("{branch}/top_k_overlap", "overlap", "{:.0%}"),
    ("{branch}/masked_fraction", "masked", "{:.1%}"),
    ("{branch}/truncated_fraction", "clipped", "{:.1%}"),
    ("{branch}/capped_fraction", "truncated", "{:.0%}"),
    ("{branch}/loop_fraction", "looped", "{:.1%}"),
    ("{branch}/floored_fraction", "floored", "{:.1%}"),
    ("time/teacher/{teacher}", "teacher s", "{:.1f}"),
    ("switch/{teacher}/gib", "loaded GiB", "{:.1f}"),
)
"""The columns of the table of branches, which shows each branch's most recent step."""

MAX_PHASE_LENGTH = 24
"""If a step's branch names are longer than this, only their number is shown."""
LAST_ATTEMPTS = 3

WAITS_FOR = {
    "not there yet": "`megadistill train` or `megadistill submit` to create {run}",
    "not started": "its first process",
    "queued": "Slurm",
    "failed": "another attempt (run `megadistill train {run}`, or submit it again)",
    "stopped": "another attempt (run `megadistill train {run}`, or submit it again)",
    "silent": "a heartbeat; see {run}/logs",
}
"""State -> what a run in that state is waiting for."""
STATE_STYLES = {"done": "bold green", "running": "green", "failed": "bold red", "silent": "red"}
WARNING_STYLE = "bold yellow"


def show(run: RunDir, console: Console | None = None) -> None:
    """Print the state of a run once."""
    (console or plain_console()).print(_view(_FollowedRun(run)))


def watch(
    run: RunDir, console: Console | None = None, *, interval_s: float, give_up_s: float
) -> None:
    """Show a run's progress until it finishes. The run need not have started yet.

    Raises `ValueError` if its last attempt failed and no job is queued to retry, or if it writes
    nothing for `give_up_s` seconds while it is not queued.
    """
    waiting_since = time.time()
    with queue_backoff(), _screen(run, console or plain_console()) as update:
        while not run.read_progress().done:
            update()
            state, _ = run_state(run)
            if state == "queued":  # Time in the queue does not count toward `give_up_s`.
                waiting_since = time.time()
            if state == "failed" and not queue_state(run):
                newest = read_attempts(run)[-1]
                raise ValueError(f"{run.path}: {newest.message}\n{newest.detail}".rstrip())
            written = max(last_activity_time(run), *last_writes(run).values(), waiting_since)
            if time.time() - written > give_up_s:
                raise ValueError(
                    f"{run.path}: nothing was written for {give_up_s:.0f} s; see its logs/"
                )
            time.sleep(interval_s)
        update()


class _FollowedRun:
    """A run with its history, which each refresh extends by the new steps."""

    def __init__(self, run: RunDir) -> None:
        self.run = run
        self.history: History | None = None
        """None while the run has no metrics."""
        self._follower = MetricFollower(run.metrics_file)

    def refresh(self, on_row: Callable[[History], None] = lambda _: None) -> None:
        """Update the history, and call `on_row` after each row that it takes in."""
        rows, is_from_start = self._follower.read()
        if is_from_start:
            self.history = None
        for row in rows:
            self.history = self.history or History(self.run.look_at_config())
            self.history.add(row)
            on_row(self.history)


@contextmanager
def _screen(run: RunDir, console: Console) -> Iterator[Callable[[], None]]:
    """Yield a function that refreshes a live view on a terminal, or prints new lines elsewhere."""
    followed = _FollowedRun(run)
    if console.is_terminal:
        with Live(_view(followed), console=console, refresh_per_second=2) as live:
            yield lambda: live.update(_view(followed))
    else:
        yield _PlainLines(followed, console).update


@dataclass(slots=True)
class _PlainLines:
    """Prints each new step, KL and warning, and a line whenever the run starts waiting."""

    followed: _FollowedRun
    console: Console
    _step: int = -1
    _state: str = ""
    _announced: set[tuple[str, str, int, int | None]] = field(default_factory=set)

    def update(self) -> None:
        run = self.followed.run
        state, line = _state_line(run)
        if state != self._state and state in WAITS_FOR:
            self.say(f"{run.path.name}: {line.plain}")
        has_just_finished = state == "done" and self._state != "done"
        self._state = state
        self.followed.refresh(self._say_step)
        history = self.followed.history
        if history is None:
            return
        alarms = history.warnings.alarms
        for alarm in alarms:
            event = (alarm.kind, alarm.branch, alarm.step, alarm.cleared_step)
            if event not in self._announced:
                self._announced.add(event)
                self.say(str(alarm))
        if has_just_finished:
            for text in (*history.skip_lines(), *closing_lines(alarms)):
                self.say(text)

    def _say_step(self, history: History) -> None:
        row = history.recent[-1]
        if row["step"] <= self._step:  # A resumed run repeats some steps.
            return
        self._step = row["step"]
        for line in step_lines(self.followed.run, history):
            self.say(line)

    def say(self, line: str) -> None:
        self.console.print(plain_text(line), highlight=False, markup=False, soft_wrap=True)


def alarm_lines(alarms: Sequence[Alarm]) -> list[Text]:
    """Style a run's warnings for a terminal."""
    return [plain_text(str(alarm), WARNING_STYLE if alarm.is_active else "dim") for alarm in alarms]


def step_lines(run: RunDir, history: History) -> list[str]:
    """Describe the latest step for a log: its metrics, and the KLs and gaps that it measured."""
    row = history.recent[-1]
    return [step_line(run, row, history.recent), *history.gaps.lines(row["step"])]


def step_line(run: RunDir, row: Row, recent: Iterable[Row] | None = None) -> str:
    """Format one step's metrics and the ETA, for which `recent` rows are read unless given."""
    if recent is None:
        recent = recent_metrics(run.metrics_file, LAST_ROWS)
    cells = zip(COLUMNS, _cells(row), strict=True)
    named = "  ".join(f"{heading} {cell}" for (_, heading, _), cell in cells if cell)
    skipped = "  skipped" if row.get("skipped") else ""
    return f"{named}{skipped}  {_eta(run, recent)}"


def _view(followed: _FollowedRun) -> RenderableType:
    followed.refresh()
    run = followed.run
    history = followed.history
    progress = run.read_progress()
    rows = list(history.recent) if history else []
    steps = run.look_at_config().steps if run.config_file.exists() else "?"
    alarms = history.warnings.alarms if history else []
    done, total = progress.step, progress.steps or steps
    return Group(
        plain_text(f"{run.path.name}: step {done} of {total}  {_eta(run, rows)}".rstrip()),
        _bar(done, total if isinstance(total, int) else 1),
        *_health(run, history, sum(alarm.is_active for alarm in alarms)),
        *(plain_text(line, "bold") for line in (history.gaps.lines() if history else ())),
        *alarm_lines(alarms),
        _last_steps(rows),
        *(_branches(history) if history else ()),
    )


def _bar(done: int, total: int) -> Table:
    """Build a progress bar that takes a line of its own."""
    line = Table.grid()
    line.add_row(ProgressBar(total=total, completed=done, width=60))
    return line


def _state_line(run: RunDir) -> tuple[str, Text]:
    """Return the run's state, and a line that describes it and what the run is waiting for."""
    state, why = run_state(run) if run.config_file.exists() else ("not there yet", "")
    line = Text.assemble(
        (state, STATE_STYLES.get(state, "bold")), plain_text(f"  {why}" if why else "")
    )
    if state in WAITS_FOR:
        line.append(
            plain_text(f"; waiting for {WAITS_FOR[state].format(run=shell_word(run.path))}")
        )
    return state, line


def _health(run: RunDir, history: History | None, num_warnings: int) -> list[RenderableType]:
    """Render the state, the recent attempts, the last error, and the nodes with their roles."""
    state, line = _state_line(run)
    if num_warnings:
        line.append(f"  {counted(num_warnings)}", WARNING_STYLE)
    attempts = read_attempts(run)
    if attempts:
        ended = Counter(attempt.status for attempt in attempts)
        outcomes = ", ".join(f"{count} {outcome}" for outcome, count in ended.items())
        line.append(f"  attempts {len(attempts)}: {outcomes}")
    lines: list[RenderableType] = [line]
    if (result := run.read_result()) and result.ending:
        why = REASONS[result.ending.reason]
        lines.append(plain_text(f"ended because {why}; its result is step {result.export_step}"))
    error = last_error(run)
    if error and state != "done":
        lines.append(plain_text(f"last error: {error}", style="red"))
    for attempt in [past for past in attempts if past.status != "under way"][-LAST_ATTEMPTS:]:
        at = "" if attempt.step is None else f" at step {attempt.step}"
        lines.append(
            plain_text(f"attempt {attempt.attempt} {attempt.status}{at}: {attempt.message}")
        )
    if history is not None:
        if (memory := history.recent[-1].get("memory/trainer_gib")) is not None:
            lines.append(plain_text(f"maximum trainer memory: {memory:.1f} GiB"))
        lines += map(plain_text, noise_lines([history.first]))
        lines += [plain_text(text, "yellow") for text in history.skip_lines()]
    if evaluations := read_evaluations(run):
        lines.append(plain_text("; ".join(evaluations)))
    if state != "done" and (nodes := read_nodes(run)):
        lines.append(_node_table(nodes))
    return lines


def _node_table(nodes: Sequence[NodeStatus]) -> Table:
    table = Table("node", "host", "roles", "state", "last heartbeat", box=None, pad_edge=False)
    for sign in nodes:
        age = "" if sign.age_s is None else f"{sign.age_s:.0f} s ago"
        state = plain_text(sign.state, style=STATE_STYLES.get(sign.state, ""))
        table.add_row(str(sign.node), plain_text(sign.host), plain_text(sign.roles), state, age)
    return table


def _last_steps(rows: Sequence[Row]) -> Table:
    """Tabulate the recent steps. A narrow terminal drops columns instead of truncating numbers."""
    table = Table(box=None, pad_edge=False)
    lines = [_cells(row) for row in rows]
    widths = {
        key: max((len(cells[number]) for cells in lines), default=0)
        for number, (key, _, _) in enumerate(COLUMNS)
    }
    # Rewards need room in 80 columns. The table of branches also has the selected fraction.
    omitted = {"reward"}
    if widths["reward"]:
        omitted = {"selected_fraction", *(key for key, width in widths.items() if not width)}
    shown = [number for number, (key, _, _) in enumerate(COLUMNS) if key not in omitted]
    for key, heading, _ in (COLUMNS[number] for number in shown):
        table.add_column(heading, justify="right", min_width=widths[key])
    for cells in lines:
        table.add_row(*(cells[number] for number in shown))
    return table


def _branches(history: History) -> list[Table]:
    """Tabulate each branch's most recent step, omitting empty columns."""
    branches = history.branches
    last = {name: row for name in branches if (row := history.last_of_branch.get(name))}
    if not last:
        return []
    columns = {
        heading: [
            _cell(row.get(key.format(branch=name, teacher=branches[name].teacher)), form)
            for name, row in last.items()
        ]
        for key, heading, form in OF_BRANCH
    }
    if not any(row.get(f"{name}/loop_fraction") for name, row in last.items()):
        del columns["looped"]  # Without `rollout.stop_loops`, 0% would not mean that none loops.
    if not any(row.get(f"{name}/unscored_fraction") for name, row in last.items()):
        del columns["unscored"]
    shown = {heading: cells for heading, cells in columns.items() if any(cells)}
    table = Table(box=None, pad_edge=False)
    table.add_column("branch", overflow="fold", min_width=len("branch"))
    for heading, cells in shown.items():
        table.add_column(heading, justify="right", min_width=max(map(len, cells)))
    for line in zip(last, *shown.values(), strict=True):
        table.add_row(*line)
    return [table]


def _cells(row: Row) -> list[str]:
    """Format one step's values. A cell is empty if its metric is missing or only per branch."""
    branch = str(row.get("branch", ""))
    rewards = [row[key] for name in branch.split("+") if (key := f"{name}/reward") in row]
    if len(rewards) == 1:
        row = {**row, "reward": rewards[0]}
    num_others = branch.count("+")
    if num_others and len(branch) > MAX_PHASE_LENGTH:
        row = {**row, "branch": f"{num_others + 1} branches"}
    return [_cell(row.get(key, row.get(f"{branch}/{key}")), form) for key, _, form in COLUMNS]


def _cell(value: Any, pattern: str) -> str:
    return "" if value is None else pattern.format(value)


def _eta(run: RunDir, recent: Iterable[Row]) -> str:
    """Format the ETA from the mean of the recent steps, or the startup phase before the first."""
    progress = run.read_progress()
    if progress.done:
        return "done"
    times = [row["time/step"] + row.get("time/evaluate", 0) for row in recent if "time/step" in row]
    if not times or not progress.steps:
        return progress.phase
    seconds = (progress.steps - progress.step) * sum(times) / len(times)
    return f"ETA {int(seconds // 60)}:{int(seconds % 60):02d}"
