"""Shows, follows and cancels a pipeline (see `phases.py`)."""

import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Protocol

from rich.console import Console
from rich.table import Table

from megadistill.compat.formats import check_format
from megadistill.launch import slurm
from megadistill.launch.runtime.processes import say
from megadistill.launch.workflow.phase_records import CANCELLED, LOCK, PipelineRecord, duration
from megadistill.launch.workflow.staged_work import cancel_planned
from megadistill.launch.workflow.stages import StageRecord, read_jobs
from megadistill.rundir import RunDir
from megadistill.support.atomic import write_atomic
from megadistill.support.escaping import shell_word
from megadistill.support.locks import held_lock, is_locked
from megadistill.support.terminal import plain_text

REPORT_S = 30.0
"""The interval between progress lines."""
QUEUED_REPORT_S = 300.0
"""The same interval while no job is running."""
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


def no_alarms(_run: RunDir) -> Sequence[RunWarning]:
    """Report no warnings."""
    return ()


@dataclass(slots=True)
class ProgressPrinter:
    """Prints a progress line every `REPORT_S` seconds, and each warning of a run once."""

    read_alarms: ReadAlarms
    _printed_at: float = field(default_factory=time.monotonic)
    _warned: set[tuple[str, str, str]] = field(default_factory=set)

    def update(self, record: PipelineRecord, *, is_queued: bool = False) -> None:
        """Print the progress of the current phase, if a line is due."""
        if time.monotonic() - self._printed_at >= (QUEUED_REPORT_S if is_queued else REPORT_S):
            self._printed_at = time.monotonic()
            say(f"   {record.progress_line()}{' (queued)' if is_queued else ''}")
            self.warn(record.entered[-1].stages)

    def warn(self, stages: Sequence[StageRecord]) -> None:
        """Print the new warnings of the training runs among `stages`."""
        for stage in stages:
            for alarm in self.read_alarms(RunDir(stage.run)) if stage.run else ():
                key = (stage.name, alarm.kind, alarm.branch)
                if alarm.is_active and key not in self._warned:
                    self._warned.add(key)
                    say(f"   {stage.name}: {alarm.summary}")


@dataclass(frozen=True, slots=True, kw_only=True)
class PipelineState:
    """The state of a pipeline at one moment."""

    root: Path
    record: PipelineRecord
    live: Mapping[str, str] | None
    """The pipeline's jobs in the queue, with their states. None if Slurm did not answer."""
    has_driver: bool
    """Whether a process is running the pipeline."""

    @classmethod
    def of(cls, root: Path, patience_s: float = slurm.PERSON_PATIENCE_S) -> "PipelineState":
        check_format(root)
        # Read the queue before the files, so as not to miss a job that hands over to the next.
        had_driver = _has_driver(root)
        queue: Mapping[str, str] | None = None
        with suppress(slurm.SlurmSilentError):
            queue = slurm.live_jobs(patience_s) if _jobs(PipelineRecord.read(root)) else {}
        record = PipelineRecord.read(root)
        live = None if queue is None else {job: queue[job] for job in _jobs(record) & queue.keys()}
        return cls(root=root, record=record, live=live, has_driver=had_driver or _has_driver(root))

    @property
    def is_active(self) -> bool:
        return self.has_driver or bool(self.live)

    @property
    def is_queued(self) -> bool:
        return bool(self.live) and "RUNNING" not in (self.live or {}).values()

    def table(self) -> Table:
        """Build a table with one row per stage."""
        rows = Table("phase", "time", "stage", "state", "job", "progress", box=None, pad_edge=False)
        idle = "waiting" if self.is_active else "stopped"
        for number, phase in enumerate(self.record.entered, start=1):
            heading = [f"{number}. {phase.title}", duration(phase.spent_s) if phase.is_done else ""]
            for stage in phase.stages:
                state = stage.state(self.live)
                status = idle if state.status == "not submitted" else state.status
                cells = (*heading, state.name, status, state.job, state.progress)
                rows.add_row(*map(plain_text, cells))
                heading = ["", ""]
        return rows

    def errors(self) -> Iterator[str]:
        """Yield the error that ended the pipeline, or else those of its unfinished stages."""
        record = self.record
        if record.error:
            yield record.error
        elif not record.is_finished:
            stages = [stage for phase in record.entered[-1:] for stage in phase.stages]
            for stage in [*stages, record.next_phase] if record.next_phase else stages:
                state = stage.state(self.live)
                if state.detail and state.status != "done":
                    yield f"{state.name}: {state.detail}"

    def conclusion(self) -> str:
        """Say how the pipeline stands: its ETA, where its report is, or how to resume it."""
        record = self.record
        if record.is_finished and not record.error:
            report = self.root / "report.html"
            where = f" The report is {report}" if report.exists() else ""
            return f"Finished after {duration(record.spent_s)} of work.{where}"
        if self.live is None:
            return "Slurm did not answer, so the state of the jobs is unknown."
        if not self.is_active:
            how = " ".join(map(shell_word, ["megadistill", *record.command]))
            return f"{'Failed' if record.error else 'Stopped'}. To resume, run: {how}"
        if not record.entered:
            return "Preparing the first phase."
        return f"{record.progress_line()}{' (queued)' if self.is_queued else ''}"


def show(root: Path, console: Console, read_alarms: ReadAlarms = no_alarms) -> None:
    """Print the phases and stages so far, any warnings and errors, and the ETA or the report."""
    snapshot = PipelineState.of(root)
    if snapshot.record.entered:
        console.print(snapshot.table())
    for phase in snapshot.record.entered:
        ProgressPrinter(read_alarms).warn(phase.stages)
    for line in [*snapshot.errors(), snapshot.conclusion()]:
        console.print(plain_text(line), soft_wrap=True)


def watch(root: Path, console: Console, read_alarms: ReadAlarms = no_alarms) -> None:
    """Print the progress until the pipeline ends. Raises `ValueError` unless it has finished."""
    show(root, console, read_alarms)
    printer = ProgressPrinter(read_alarms)
    first = snapshot = PipelineState.of(root, slurm.SQUEUE_PATIENCE_S)
    while snapshot.is_active and not snapshot.record.is_finished:
        time.sleep(slurm.WAIT_POLL_S)
        shown = snapshot.record.reached
        snapshot = PipelineState.of(root, slurm.SQUEUE_PATIENCE_S)
        for number, phase in enumerate(snapshot.record.entered[shown:], start=shown + 1):
            say(phase.heading(number))
        if snapshot.record.entered:
            printer.update(snapshot.record, is_queued=snapshot.is_queued)
    if snapshot is not first:
        show(root, console, read_alarms)
    if not snapshot.record.is_finished or snapshot.record.error:
        raise ValueError(f"{root}: the pipeline is not running, and has not finished")


def cancel(root: Path) -> tuple[list[str], bool]:
    """Stop the pipeline. Return the canceled jobs, and whether a process was asked to stop."""
    had_driver = _has_driver(root)
    write_atomic(root / CANCELLED, "")
    jobs = cancel_planned(root)
    if jobs and had_driver:
        with suppress(ValueError), held_lock(root / LOCK, CANCEL_WAIT_S):
            pass
        jobs += [job for job in cancel_planned(root) if job not in jobs]
    return jobs, had_driver


def _has_driver(root: Path) -> bool:
    return (root / LOCK).exists() and is_locked(root / LOCK)


def _jobs(record: PipelineRecord) -> set[str]:
    """Return the IDs of all jobs that have worked on the pipeline."""
    jobs = {job for stage in record.stages for job in read_jobs(stage.root)}
    return jobs | {record.caller_job} if record.caller_job else jobs
