"""Shows, follows and cancels any workflow."""

import io
import os
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from rich.console import Console
from rich.table import Table

from megadistill.common.utils.atomic import write_atomic
from megadistill.common.utils.locks import held_lock, is_locked
from megadistill.common.utils.terminal import plain_text
from megadistill.launch import slurm
from megadistill.launch.runtime.heartbeats import NO_SPACE
from megadistill.launch.runtime.job_logs import unfinished_log
from megadistill.launch.runtime.processes import last_lines, say
from megadistill.launch.workflow import submit
from megadistill.launch.workflow.records import CANCELLED, LOCK, StagesRecord, read_plan
from megadistill.launch.workflow.stages import StageRecord, StageState
from megadistill.migrations.settings.formats import check_format

CANCEL_WAIT_S = 10.0
"""How long `cancel` waits for a canceled job that may have been submitting others."""


ReadPlan = Callable[[Path], StagesRecord]
"""Reads a directory's stages. The command line passes the reader of `migrations`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkflowState:
    """The state of a workflow at one moment."""

    root: Path
    stages: Sequence[StageRecord] = ()
    live: Mapping[str, str] | None
    """Its jobs in the queue, with their states. None if Slurm did not answer."""
    slurm_error: str = ""
    has_driver: bool
    """Whether a process is running it."""

    @classmethod
    def of(
        cls, root: Path, patience_s: float | None = None, read: ReadPlan = read_plan
    ) -> WorkflowState:
        # Read the queue before the files, so as not to miss a job that hands over to the next.
        had_driver = _has_driver(root)
        known = _jobs(_read(root, read))
        queue: Mapping[str, str] = {}
        slurm_error = ""
        try:
            queue = slurm.live_jobs(patience_s or slurm.PERSON_PATIENCE_S) if known else {}
        except slurm.SlurmSilentError as error:
            slurm_error = str(error)
        stages = _read(root, read)
        live = {job: queue[job] for job in _jobs(stages) & queue.keys()}
        return cls(
            root=root,
            stages=stages,
            live=None if slurm_error else live,
            slurm_error=slurm_error,
            has_driver=had_driver or _has_driver(root),
        )

    @property
    def is_active(self) -> bool:
        return self.has_driver or bool(self.live)

    @property
    def is_finished(self) -> bool:
        return not self.has_driver and all(state.status == "done" for state in self.states())

    def states(self) -> list[StageState]:
        return [stage.state(self.live) for stage in self.stages]

    def errors(self) -> Iterator[str]:
        """Yield the errors of the unfinished stages."""
        if not (self.is_active or self.is_finished) and (problem := _lack_of_space(self.root)):
            yield problem
        for stage in self.stages:
            state = stage.state(self.live)
            if state.detail and state.status != "done":
                yield f"{state.name}: {state.detail}"
            elif state.status == "stopped" and not self.is_active:
                yield from _end_of_log(stage, state.job)

    def show(self, console: Console) -> None:
        """Print the stages and any errors."""
        if self.stages:
            console.print(stage_table(self.states()))
        lines = [*self.errors(), *slurm.describe_pending(self.live or {})]
        if self.live is None:
            lines.append(f"The queue's state is not shown: {self.slurm_error}")
        for line in filter(None, lines):
            console.print(plain_text(line), soft_wrap=True)

    def milestones(self) -> dict[tuple[int, str], str]:
        """Return the lines that `follow` prints, each under a key that changes when it is due."""
        states = enumerate(self.states())
        return {(index, s.status): f"{s.name}: {s.status} ({s.progress})" for index, s in states}


def stage_table(states: Sequence[StageState]) -> Table:
    """Build a table with one row per stage."""
    rows = Table("stage", "command", "state", "job", "progress", box=None, pad_edge=False)
    for state in states:
        cells = (state.name, state.verb, state.status, state.job, state.progress)
        rows.add_row(*map(plain_text, cells))
    return rows


def read_states(root: Path, read: ReadPlan = read_plan) -> list[StageState]:
    """Return the state of every stage. Slurm is queried only if a stage was submitted."""
    return WorkflowState.of(root, read=read).states()


def follow(look: Callable[[], WorkflowState]) -> WorkflowState:
    """Print the progress until the workflow has ended, and return its last state."""
    state = look()
    shown = state.milestones()
    waiting = slurm.QueueWait()
    while state.is_active and not state.is_finished:
        waiting.pause(state.live or {})
        state = look()
        milestones = state.milestones()
        for key in sorted(milestones.keys() - shown.keys()):
            say(milestones[key])
        shown = milestones
    return state


def watch(root: Path, console: Console, read: ReadPlan = read_plan) -> None:
    """Show the workflow until it ends. Raises `ValueError` unless it has finished."""
    state = WorkflowState.of(root, read=read)
    state.show(console)
    if (state.is_active or state.live is None) and not state.is_finished:
        look = partial(WorkflowState.of, root, slurm.SQUEUE_PATIENCE_S, read)
        state = follow(look)
        state.show(console)
    if not state.is_finished:
        raise ValueError(f"{root}: the work is not running, and has not finished")


def cancel(root: Path, read: ReadPlan = read_plan) -> tuple[list[str], bool]:
    """Stop the workflow. Return the canceled jobs, and whether a process was asked to stop."""

    def cancel_jobs() -> list[str]:
        return submit.cancel(submit.job_folders(_read(root, read)))

    _read(root, read)
    had_driver = _has_driver(root)
    if had_driver:
        write_atomic(root / CANCELLED, "")
    jobs = cancel_jobs()
    if jobs and had_driver:
        with suppress(ValueError), held_lock(root / LOCK, CANCEL_WAIT_S):
            pass
        jobs += [job for job in cancel_jobs() if job not in jobs]
    return jobs, had_driver


def _end_of_log(stage: StageRecord, job: str) -> Iterator[str]:
    """Yield the last lines of a job that has recorded no error and was not canceled."""
    folder = stage.run or stage.root
    log = unfinished_log(folder, job)
    if log is not None and not submit.cancellation_file(folder, job).exists():
        tail = "\n".join(last_lines(log))
        yield f"{stage.name}: job {job} ended before its work was done; the end of {log}:\n{tail}"


def _lack_of_space(root: Path) -> str:
    """Report a full disk or an exceeded quota, on which a job cannot even record its error."""
    try:
        with tempfile.TemporaryFile(dir=root) as file:
            file.write(bytes(io.DEFAULT_BUFFER_SIZE))
    except OSError as error:
        if error.errno in NO_SPACE:
            return f"{root}: {error.strerror}. Free some space before you resume."
    return ""


def _has_driver(root: Path) -> bool:
    # Only those who may write to the directory can test its lock.
    return os.access(root / LOCK, os.W_OK) and is_locked(root / LOCK)


def _read(root: Path, read: ReadPlan) -> Sequence[StageRecord]:
    check_format(root)
    return read(root).stages


def _jobs(stages: Sequence[StageRecord]) -> set[str]:
    """Return the IDs of all jobs that have worked on the workflow."""
    return {job for stage in stages for job in stage.jobs()}
