"""Shows, follows and cancels any workflow."""

import io
import os
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Protocol

from rich.console import Console
from rich.table import Table

from megadistill.common.utils.atomic import write_atomic
from megadistill.common.utils.escaping import shell_word
from megadistill.common.utils.locks import held_lock, is_locked
from megadistill.common.utils.terminal import plain_text
from megadistill.launch import slurm
from megadistill.launch.rundir import RunDir
from megadistill.launch.runtime.heartbeats import NO_SPACE
from megadistill.launch.runtime.job_logs import unfinished_log
from megadistill.launch.runtime.processes import last_lines, say
from megadistill.launch.workflow import submit
from megadistill.launch.workflow.phase_records import PHASES, PipelineRecord, duration
from megadistill.launch.workflow.records import CANCELLED, LOCK, StagesRecord, read_plan
from megadistill.launch.workflow.stages import StageRecord, StageState
from megadistill.migrations.settings.formats import check_format

REPORT_S = 30.0
"""The shortest interval between progress lines."""
CANCEL_WAIT_S = 10.0
"""How long `cancel` waits for a canceled job that may have been submitting others."""


class RunWarning(Protocol):
    """A warning that a training run is damaging its model."""

    @property
    def kind(self) -> str: ...
    @property
    def branch(self) -> str: ...
    @property
    def is_active(self) -> bool: ...
    @property
    def summary(self) -> str: ...


ReadAlarms = Callable[[RunDir], Sequence[RunWarning]]
ReadPlan = Callable[[Path], StagesRecord]
"""Reads a directory's stages. The command line passes the reader of `migrations`."""


def no_alarms(_run: RunDir) -> Sequence[RunWarning]:
    """Report no warnings."""
    return ()


@dataclass(slots=True)
class ProgressPrinter:
    """Prints a line when the work has advanced, and each warning of a run once."""

    read_alarms: ReadAlarms
    _looked_at: float = field(default_factory=time.monotonic)
    _shown: tuple[int, str, bool] | None = None
    """The last line's phase number and progress, and whether its job was queued."""
    _warned: set[tuple[str, str, str]] = field(default_factory=set)

    def update(self, record: PipelineRecord, *, is_queued: bool = False) -> None:
        """Print the progress of the current phase, if more than the time has changed."""
        if time.monotonic() - self._looked_at < REPORT_S:
            return
        self._looked_at = time.monotonic()
        phase = record.entered[-1]
        _, progress = phase.progress()
        if (state := (record.reached, progress, is_queued)) != self._shown:
            self._shown = state
            say(f"   {record.progress_line()}{' (queued)' if is_queued else ''}")
        self.warn(phase.stages)

    def warn(self, stages: Sequence[StageRecord]) -> None:
        """Print the new warnings of the training runs among `stages`."""
        for stage in stages:
            for alarm in self.read_alarms(RunDir(stage.run)) if stage.run else ():
                key = (stage.name, alarm.kind, alarm.branch)
                if alarm.is_active and key not in self._warned:
                    self._warned.add(key)
                    say(f"   {stage.name}: {alarm.summary}")


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkflowState:
    """The state of a workflow at one moment."""

    root: Path
    stages: Sequence[StageRecord] = ()
    record: PipelineRecord | None
    """The phases, if it is a pipeline."""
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
        known = _jobs(*_read(root, read))
        queue: Mapping[str, str] = {}
        slurm_error = ""
        try:
            queue = slurm.live_jobs(patience_s or slurm.PERSON_PATIENCE_S) if known else {}
        except slurm.SlurmSilentError as error:
            slurm_error = str(error)
        stages, record = _read(root, read)
        live = {job: queue[job] for job in _jobs(stages, record) & queue.keys()}
        return cls(
            root=root,
            stages=stages,
            record=record,
            live=None if slurm_error else live,
            slurm_error=slurm_error,
            has_driver=had_driver or _has_driver(root),
        )

    @property
    def is_active(self) -> bool:
        return self.has_driver or bool(self.live)

    @property
    def is_queued(self) -> bool:
        return bool(self.live) and "RUNNING" not in (self.live or {}).values()

    @property
    def is_finished(self) -> bool:
        if self.record is not None:
            return self.record.is_finished and not self.record.error
        return not self.has_driver and all(state.status == "done" for state in self.states())

    def states(self) -> list[StageState]:
        return [stage.state(self.live) for stage in self.stages]

    def table(self) -> Table:
        """Build a table with one row per stage."""
        if self.record is not None:
            return self._phase_table(self.record)
        return stage_table(self.states())

    def _phase_table(self, record: PipelineRecord) -> Table:
        rows = Table("phase", "time", "stage", "state", "job", "progress", box=None, pad_edge=False)
        idle = "waiting" if self.is_active else "stopped"
        for number, phase in enumerate(record.entered, start=1):
            heading = [f"{number}. {phase.title}", duration(phase.spent_s) if phase.is_done else ""]
            if not phase.stages:  # Its result was stored before the pipeline resumed.
                rows.add_row(*map(plain_text, (*heading, "", "done")))
            for stage in phase.stages:
                state = stage.state(self.live)
                status = idle if state.status == "not submitted" else state.status
                progress = state.progress
                if status == "stopped" and self.is_finished and not phase.failure:
                    status = "done"  # Its files have since been moved or deleted.
                    progress = ""
                cells = (*heading, state.name, status, state.job, progress)
                rows.add_row(*map(plain_text, cells))
                heading = ["", ""]
        if record.allocation is not None and not record.is_finished:
            state = record.allocation.state(self.live)
            if self.live and state.job in self.live:
                status = "running" if self.live[state.job] == "RUNNING" else "queued"
                rows.add_row("", "", state.name, status, state.job, "")
        return rows

    def errors(self) -> Iterator[str]:
        """Yield the error that ended the workflow, or else those of its unfinished stages."""
        record = self.record
        stages = self.stages
        if record is not None:
            if record.error:
                yield record.error
            if record.error or record.is_finished:
                return
            stages = [*(s for phase in record.entered[-1:] for s in phase.stages), *record.commands]
        if not (self.is_active or self.is_finished) and (problem := _lack_of_space(self.root)):
            yield problem
        for stage in stages:
            state = stage.state(self.live)
            if state.detail and state.status != "done":
                yield f"{state.name}: {state.detail}"
            elif state.status == "stopped" and not self.is_active:
                yield from _end_of_log(stage, state.job)

    def conclusion(self) -> str:
        """Say what the table does not: a pipeline's ETA, its report, or how to resume it."""
        record = self.record
        if record is not None and self.is_finished:
            report = self.root / "report.html"
            where = f" The report is {report}" if report.exists() else ""
            return f"Finished after {duration(record.spent_s)} of work.{where}"
        if self.live is None:
            return f"The queue's state is not shown: {self.slurm_error}"
        if record is None:
            return ""
        if not self.is_active:
            how = " ".join(map(shell_word, ["megadistill", *record.command]))
            return f"{'Failed' if record.error else 'Stopped'}. To resume, run: {how}"
        if not record.entered:
            return "Preparing the first phase."
        return f"{record.progress_line()}{' (queued)' if self.is_queued else ''}"

    def show(self, console: Console, read_alarms: ReadAlarms = no_alarms) -> None:
        """Print the stages so far, any warnings and errors, and the conclusion."""
        if (table := self.table()).row_count:
            console.print(table)
        for phase in self.record.entered if self.record else ():
            ProgressPrinter(read_alarms).warn(phase.stages)
        pending = slurm.describe_pending(self.live or {})
        for line in filter(None, [*self.errors(), *pending, self.conclusion()]):
            console.print(plain_text(line), soft_wrap=True)

    def milestones(self) -> dict[tuple[int, str], str]:
        """Return the lines that `follow` prints, each under a key that changes when it is due."""
        if self.record is not None:
            phases = enumerate(self.record.entered, start=1)
            return {(number, phase.title): phase.heading(number) for number, phase in phases}
        states = enumerate(self.states())
        return {(index, s.status): f"{s.name}: {s.status} ({s.progress})" for index, s in states}


def stage_table(states: Sequence[StageState]) -> Table:
    """Build the table of a workflow without phases."""
    rows = Table("stage", "command", "state", "job", "progress", box=None, pad_edge=False)
    for state in states:
        cells = (state.name, state.verb, state.status, state.job, state.progress)
        rows.add_row(*map(plain_text, cells))
    return rows


def read_states(root: Path, read: ReadPlan = read_plan) -> list[StageState]:
    """Return the state of every stage. Slurm is queried only if a stage was submitted."""
    return WorkflowState.of(root, read=read).states()


def follow(look: Callable[[], WorkflowState], printer: ProgressPrinter) -> WorkflowState:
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
        if state.record is not None and state.record.entered:
            printer.update(state.record, is_queued=state.is_queued)
    return state


def watch(
    root: Path, console: Console, read_alarms: ReadAlarms = no_alarms, read: ReadPlan = read_plan
) -> None:
    """Show the workflow until it ends. Raises `ValueError` unless it has finished."""
    state = WorkflowState.of(root, read=read)
    state.show(console, read_alarms)
    if (state.is_active or state.live is None) and not state.is_finished:
        look = partial(WorkflowState.of, root, slurm.SQUEUE_PATIENCE_S, read)
        state = follow(look, ProgressPrinter(read_alarms))
        state.show(console, read_alarms)
    if not state.is_finished:
        raise ValueError(f"{root}: the work is not running, and has not finished")


def cancel(root: Path, read: ReadPlan = read_plan) -> tuple[list[str], bool]:
    """Stop the workflow. Return the canceled jobs, and whether a process was asked to stop."""

    def cancel_jobs() -> list[str]:
        return submit.cancel(submit.job_folders(_read(root, read)[0]))

    _, record = _read(root, read)
    had_driver = _has_driver(root)
    if had_driver or record is not None:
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


def _read(root: Path, read: ReadPlan) -> tuple[Sequence[StageRecord], PipelineRecord | None]:
    check_format(root)
    if (root / PHASES).exists():
        record = PipelineRecord.read(root)
        return record.stages, record
    return read(root).stages, None


def _jobs(stages: Sequence[StageRecord], record: PipelineRecord | None) -> set[str]:
    """Return the IDs of all jobs that have worked on the workflow."""
    jobs = {job for stage in stages for job in stage.jobs()}
    return jobs | {record.caller_job} if record and record.caller_job else jobs
