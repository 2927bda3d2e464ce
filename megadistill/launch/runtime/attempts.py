"""The status of a run: its attempts, why each one ended, and whether its nodes are alive.

Apart from the state of a queued job, everything is read from the run directory. Files that do not
exist yet are not an error.
"""

import re
import time
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path
from typing import Literal

from megadistill.common.metrics import recent_metrics
from megadistill.common.utils.json_files import read_as, read_json
from megadistill.launch.rundir import RunDir
from megadistill.launch.runtime.attempt_log import (
    Attempt,
    attempt_numbers,
    read_ended,
    reconstruct_attempt,
)
from megadistill.launch.runtime.heartbeats import (
    AttemptOutcome,
    Heartbeats,
    attempt_directory,
    launch_file,
)
from megadistill.launch.runtime.job_logs import unfinished_log
from megadistill.launch.runtime.node_context import command_output
from megadistill.launch.runtime.roles import Launch

SILENT_S = 120.0
"""A node is shown as silent after this long without a heartbeat."""
STEP_PATIENCE_S = 600.0
"""Minimum time without trainer output after which a run with live nodes is shown as silent."""
START_PATIENCE_S = 1800.0
"""The same limit before the attempt has completed a step."""
LAST_STEPS = 5
SQUEUE_TIMEOUT_S = 5
QUEUE_EVERY_S = 10.0
MAX_QUEUE_EVERY_S = 60.0
BACKOFF_STEP_S = 600.0
"""Under `queue_backoff`, the interval grows by `QUEUE_EVERY_S` whenever this much time passes."""
_backoff_start: ContextVar[float] = ContextVar("backoff_start")

State = Literal[
    "not started",
    "queued",
    "starting",
    "running",
    "stopping",
    "stopped",
    "silent",
    "failed",
    "done",
]


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeStatus:
    """The status of one node of the latest attempt: its roles and its last heartbeat."""

    node: int
    host: str
    roles: str
    state: str
    age_s: float | None
    """Seconds since its last heartbeat; None before the first."""


def read_attempts(run: RunDir) -> list[Attempt]:
    """Return every attempt, oldest first."""
    ended = read_ended(run)
    latest = _latest_attempt(run)
    known = {*range(run.num_attempts), *ended, *last_writes(run), *attempt_numbers(run)}
    under_way = {latest} if latest is not None and _outcome(run, latest) is None else set()
    return [
        Attempt(attempt=number, status="under way", message="")
        if number in under_way
        else ended.get(number) or reconstruct_attempt(run, number)
        for number in sorted(known)
    ]


def run_state(run: RunDir) -> tuple[State, str]:
    """Return the state of the run and a short explanation."""
    if run.read_progress().done:
        return "done", ""
    attempt = _latest_attempt(run)
    if attempt is None:
        return _state_before_first_attempt(run)
    end = _outcome(run, attempt)
    if end:
        state: State = "failed" if end.status == "failed" else "stopped"
        return state, " ".join(part for part in (end.message, queue_state(run)) if part)
    ages = [node.age_s for node in read_nodes(run) if node.age_s is not None]
    if ages and min(ages) > SILENT_S:
        queued = queue_state(run)
        silent = f"no heartbeat for {min(ages):.0f} s"
        return ("queued", f"{silent}; {queued}") if queued else ("silent", silent)
    if run.stop_file.exists():
        return "stopping", run.stop_file.read_text()
    began = _modified(launch_file(run)) or 0.0
    has_begun = run.read_progress().updated >= began
    quiet = time.time() - max(last_activity_time(run), began)
    if quiet > _silence_limit_s(run, has_begun):
        return "silent", f"its nodes are alive, but its trainers wrote nothing for {quiet:.0f} s"
    return ("running" if has_begun else "starting"), f"attempt {attempt}"


def _state_before_first_attempt(run: RunDir) -> tuple[State, str]:
    if queue_status := queue_state(run):
        return ("not started" if "RUNNING" in queue_status else "queued"), queue_status
    job, _ = _newest_job(run)
    log = unfinished_log(run.path, str(job))
    return "not started", f"job {job} did not start the run; see {log}" if log else ""


def last_activity_time(run: RunDir) -> float:
    """Return when a trainer last wrote to its log, the metrics or the progress; 0 if never."""
    logs = (run.path / "logs").glob("trainer-*.log")
    files = [run.progress_file, run.metrics_file, *logs]
    return max(_modified(file) or 0.0 for file in files)


def _silence_limit_s(run: RunDir, has_begun: bool) -> float:
    """Return how long trainers may write nothing: several times the slowest recent step."""
    recent_rows = recent_metrics(run.metrics_file, LAST_STEPS) if has_begun else []
    times = [
        row["time/step"] + row.get("time/evaluate", 0.0)
        for row in recent_rows
        if "time/step" in row
    ]
    return max(STEP_PATIENCE_S, LAST_STEPS * max(times)) if times else START_PATIENCE_S


def read_nodes(run: RunDir) -> list[NodeStatus]:
    """Return the nodes of the latest attempt; empty before the first attempt."""
    launch = read_as(Launch, launch_file(run))
    if launch is None:
        return []
    heartbeats = Heartbeats(directory=attempt_directory(run, launch.attempt), node=0)
    nodes = []
    for node, (host, roles) in enumerate(zip(launch.hosts, launch.roles, strict=True)):
        heartbeat = heartbeats.read(node)
        written = _modified(heartbeats.heartbeat_file(node))
        age = None if written is None else max(time.time() - written, 0.0)
        state: str = heartbeat.state if heartbeat else "not there yet"
        if state == "running" and age is not None and age > SILENT_S:
            state = "silent"
        nodes.append(NodeStatus(node=node, host=host, roles=roles, state=state, age_s=age))
    return nodes


def last_error(run: RunDir) -> str | None:
    """Describe the most recent failed attempt in one line, or return None if none has failed."""
    failed = [attempt for attempt in read_attempts(run) if attempt.status == "failed"]
    if not failed:
        return None
    newest = failed[-1]
    at_step = "" if newest.step is None else f" at step {newest.step}"
    last_line = [line for line in newest.detail.splitlines() if line.strip()][-1:]
    return ": ".join([f"attempt {newest.attempt}{at_step}", newest.message, *last_line])


def queue_state(run: RunDir) -> str:
    """Describe the Slurm state of the run's newest job; empty unless it has yet to start."""
    job, has_begun = _newest_job(run)
    if job == 0:
        return ""
    now = time.monotonic()
    steps = 1 + (now - _backoff_start.get(now)) // BACKOFF_STEP_S
    state = _ask_queue(job, int(now / min(steps * QUEUE_EVERY_S, MAX_QUEUE_EVERY_S)))
    waiting_states = ["PENDING", "CONFIGURING", "REQUEUE"]
    if not has_begun:
        waiting_states.append("RUNNING")
    return f"job {job} is {state}" if state.startswith(tuple(waiting_states)) else ""


@contextmanager
def queue_backoff() -> Iterator[None]:
    """Query Slurm less often over time, because every squeue burdens the controller."""
    token = _backoff_start.set(time.monotonic())
    try:
        yield
    finally:
        _backoff_start.reset(token)


@lru_cache(maxsize=1)
def _ask_queue(job: int, time_bucket: int) -> str:
    """Return a job's state and reason from squeue. A new `time_bucket` invalidates the cache."""
    command = ["squeue", "--noheader", "--states=all", f"--jobs={job}", "--format=%T (%r)"]
    return command_output(command, SQUEUE_TIMEOUT_S).partition("\n")[0].strip()


def _newest_job(run: RunDir) -> tuple[int, bool]:
    """Return the ID of the run's newest job (0 if none) and whether it has started an attempt."""
    submitted = (run.path / "jobs").glob("*/*_submitted.pkl")
    # Order by modification time, because folder names come from the clocks of the submitting hosts.
    newest = max(submitted, key=lambda file: file.stat().st_mtime, default=None)
    submitted_job = int(newest.name.split("_")[0]) if newest else 0
    launch = read_json(launch_file(run)) or {}
    launched = re.match(r"(\d+)-", str(launch.get("launch_id")))
    launched_job = int(launched[1]) if launched else 0
    return max(submitted_job, launched_job), launched_job >= submitted_job


def _latest_attempt(run: RunDir) -> int | None:
    return max(attempt_numbers(run), default=None)


def _outcome(run: RunDir, attempt: int) -> AttemptOutcome | None:
    return Heartbeats(directory=attempt_directory(run, attempt), node=0).read_outcome()


def last_writes(run: RunDir) -> dict[int, float]:
    """Return, for each attempt, when any of its logs was last written."""
    times: dict[int, float] = {}
    for file in (run.path / "logs").glob("*.log"):
        number = file.suffixes[-2].removeprefix(".") if len(file.suffixes) > 1 else ""
        modified = _modified(file)
        if number.isdigit() and modified is not None:
            times[int(number)] = max(times.get(int(number), 0.0), modified)
    return times


def _modified(file: Path) -> float | None:
    try:
        return file.stat().st_mtime
    except OSError:
        return None
