"""The log of how each attempt of a run ended, in state/attempts.jsonl.

A failed attempt is recorded as soon as it ends, so that a repeat of the same error at the same step
is not retried. Other attempts are recorded when the next one starts.
"""

import json
import re
import shutil
import time
from dataclasses import asdict, dataclass
from pathlib import Path

from megadistill.common.utils.json_files import as_kind, read_json_lines
from megadistill.launch.rundir import RunDir
from megadistill.launch.runtime.heartbeats import (
    NO_SPACE,
    AttemptFailure,
    Heartbeats,
    attempt_directory,
)

LOST = "it was killed or requeued, or its job was lost"
RETENTION_S = 3600.0
"""How long an old attempt's heartbeat files are kept, since a node may still be reading them."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Attempt:
    """One start of the run's processes, and how it ended."""

    attempt: int
    status: str
    """`done`, `stopped`, `failed`, `under way`, or `interrupted` if it recorded no outcome."""
    message: str
    step: int | None = None
    """Number of steps that the run had completed when the attempt ended."""
    error: str = ""
    """Signature of the failure, from `error_text`; empty unless the attempt failed."""
    detail: str = ""
    """The last log lines of the process that failed."""


def note_failure(run: RunDir, attempt: int, failure: AttemptFailure) -> Attempt | None:
    """Record a failed attempt; return the previous failure if it had the same error and step."""
    failures = [entry for entry in read_ended(run).values() if entry.error]
    current = Attempt(
        attempt=attempt,
        status="failed",
        message=failure.what,
        step=run.read_progress().step,
        error=error_text(failure),
        detail=failure.detail,
    )
    try:
        _append(run, current)
    except OSError as error:
        # On a full disk, only cluster.max_attempts limits the number of attempts.
        if error.errno not in NO_SPACE:
            raise
    if failures and (failures[-1].step, failures[-1].error) == (current.step, current.error):
        return failures[-1]
    return None


def close_attempts(run: RunDir, attempt: int) -> None:
    """Record how the attempts before `attempt` ended, and delete old heartbeat files."""
    ended = read_ended(run)
    for number in attempt_numbers(run):
        directory = attempt_directory(run, number)
        if number not in ended:
            _append(run, reconstruct_attempt(run, number))
        # A node of a lost job may still be writing, so skip its short-lived temporary files.
        newest = max(file.stat().st_mtime for file in [directory, *directory.glob("*.json")])
        if number < attempt - 1 and time.time() - newest > RETENTION_S:
            shutil.rmtree(directory)


def read_ended(run: RunDir) -> dict[int, Attempt]:
    """Return the recorded attempts by number."""
    rows = read_json_lines(_file(run))
    return {row["attempt"]: as_kind(Attempt, row, _file(run)) for row in rows}


def attempt_numbers(run: RunDir) -> list[int]:
    """Return the numbers of the attempts whose heartbeat directories still exist."""
    directories = (run.path / "control").glob("attempt-*")
    return sorted(int(directory.name.removeprefix("attempt-")) for directory in directories)


def error_text(failure: AttemptFailure) -> str:
    """Build a signature that is equal for repeats of one failure.

    It consists of the summary and the last log line, without numbers or the node on which a role
    ran. A lost node's name is kept, because losing another node is a different failure.
    """
    summary = re.sub(r" on node \d+ \([^)]*\)", "", failure.what)
    lost_node = re.match(r"node \d+ \([^)]*\)", summary)
    last_line = [line for line in failure.detail.splitlines() if line.strip()][-1:]
    text = re.sub(r"0x[0-9a-f]+|\d+", "#", " | ".join([summary, *last_line]))
    return f"{lost_node[0]}: {text}" if lost_node else text


def reconstruct_attempt(run: RunDir, attempt: int) -> Attempt:
    """Reconstruct how an attempt ended from node 0's outcome, or else from the last heartbeats."""
    heartbeats = Heartbeats(directory=attempt_directory(run, attempt), node=0)
    end = heartbeats.read_outcome()
    files = sorted(heartbeats.directory.glob("node-*.json"))
    last_beats = [heartbeats.read(int(file.stem.removeprefix("node-"))) for file in files]
    reasons = [beat.stop for beat in last_beats if beat and beat.stop]
    return Attempt(
        attempt=attempt,
        status=end.status if end else "interrupted",
        message=end.message if end else [*reasons, LOST][0],
        step=run.read_progress().step,
        detail=end.failure.detail if end and end.failure else "",
    )


def _append(run: RunDir, ended: Attempt) -> None:
    with _file(run).open("a") as stream:
        stream.write(json.dumps(asdict(ended)) + "\n")


def _file(run: RunDir) -> Path:
    return run.path / "state" / "attempts.jsonl"
