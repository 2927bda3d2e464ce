"""`phases.json`: the phases of a pipeline so far, with their progress and working time."""

import json
import time
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path

from megadistill.common.metrics import read_metrics
from megadistill.common.utils.atomic import write_atomic
from megadistill.common.utils.json_files import read_as
from megadistill.common.utils.progress import ShardProgress
from megadistill.launch.rundir import RunDir
from megadistill.launch.runtime.heartbeats import launch_file
from megadistill.launch.workflow.shards import ShardFolder
from megadistill.launch.workflow.stages import StageRecord

PHASES = "phases.json"
NEXT_PHASE = "next-phase"
"""The name of the stage whose jobs continue the pipeline on Slurm."""
SHARDED_WEIGHT = 0.2
"""The assumed duration of a sharded stage, relative to a training run in the same phase."""


@dataclass(slots=True, kw_only=True)
class PhaseRecord:
    """The stored description of a phase."""

    title: str
    stages: tuple[StageRecord, ...] = ()
    seconds: float = 0.0
    """The pipeline's estimate of the phase's duration."""
    later_seconds: float | None = 0.0
    """Its estimate for all later phases together, or None if they are not planned yet."""
    spent_s: float = 0.0
    """Working time so far, without queue time and pauses."""
    jobs: tuple[str, ...] = ()
    """The Slurm jobs of the latest submission. Empty once the phase is done."""
    is_done: bool = False
    failure: str = ""
    """The error of a phase without which the pipeline has continued."""

    def heading(self, number: int) -> str:
        """Return the line that announces the phase."""
        estimate = f" (about {duration(self.seconds)})" if self.seconds else ""
        state = ": done" if self.is_done else estimate
        return f"{number}. {self.title}{': failed' if self.failure else state}"

    def count_jobs(self) -> None:
        """Add the working time of the submitted jobs to `spent_s`, and forget them."""
        if self.jobs:
            self.spent_s += job_seconds(self.stages)
            self.jobs = ()

    def progress(self) -> tuple[float, str]:
        """Return the finished fraction of the phase, and a short description of its progress."""
        reports = [(s, RunDir(s.run).read_progress()) for s in self.stages if s.run is not None]
        runs = [(s.name, report.step, report.steps or s.steps) for s, report in reports]
        sharded = [stage for stage in self.stages if stage.keys]
        done = [sum(folder.done_file.exists() for folder in _folders(s)) for s in sharded]
        if not runs and len(sharded) == 1 and (own := _own_progress(sharded[0])):
            return own.done / own.total, str(own)
        parts = [f"{name} step {step} of {steps}" for name, step, steps in runs if 0 < step < steps]
        finished_runs = sum(step >= steps for _, step, steps in runs)
        if len(runs) > 1:
            parts.append(f"{finished_runs} of {len(runs)} runs done")
        elif runs:
            _, step, steps = runs[0]
            # A run with a deadline knows its number of steps only after its first step.
            parts = [f"step {step} of {steps}" if step else "starting"]
        if sharded:
            parts.append(f"{sum(done)} of {sum(len(s.keys) for s in sharded)} shards done")
        finished = sum(min(1.0, step / steps) for _, step, steps in runs)
        finished += SHARDED_WEIGHT * sum(
            n / len(s.keys) for n, s in zip(done, sharded, strict=True)
        )
        total = len(runs) + SHARDED_WEIGHT * len(sharded)
        return finished / total if total else 1.0, ", ".join(parts)


@dataclass(slots=True, kw_only=True)
class PipelineRecord:
    """The contents of `phases.json`."""

    command: tuple[str, ...] = ()
    """The `megadistill` command line that resumes the pipeline."""
    phases: list[PhaseRecord] = field(default_factory=list)
    reached: int = 0
    """The number of phases that the pipeline has entered.

    Any further ones are from before the user deleted a result. They keep their working time, in
    case they turn out to be unaffected.
    """
    next_phase: StageRecord | None = None
    """The latest job that continues the pipeline on Slurm."""
    allocation: StageRecord | None = None
    """The job that runs the whole pipeline, unless each stage has its own."""
    caller_job: str = ""
    """The job that continues the pipeline instead, if it is a campaign's stage."""
    is_finished: bool = False
    error: str = ""
    """The error that ended the latest invocation."""

    @classmethod
    def read(cls, root: Path) -> PipelineRecord:
        return read_as(cls, root / PHASES) or cls()

    def write(self, root: Path, *, sync: bool = True) -> None:
        write_atomic(root / PHASES, json.dumps(asdict(self), default=str), sync=sync)

    @property
    def entered(self) -> list[PhaseRecord]:
        return self.phases[: self.reached]

    @property
    def stages(self) -> list[StageRecord]:
        """Every stage that may have a job."""
        return [*(stage for phase in self.phases for stage in phase.stages), *self.commands]

    @property
    def commands(self) -> list[StageRecord]:
        """The stages that run the pipeline's own command."""
        return [stage for stage in (self.next_phase, self.allocation) if stage]

    @property
    def spent_s(self) -> float:
        """The working time so far, including that of the current phase."""
        return sum(phase.spent_s for phase in self.entered)

    def progress_line(self) -> str:
        """Describe the current phase, the elapsed working time and the ETA of the pipeline."""
        phase = self.entered[-1]
        fraction, text = phase.progress()
        phase_s = phase.spent_s + (job_seconds(phase.stages) if phase.jobs else 0.0)
        elapsed = self.spent_s - phase.spent_s + phase_s
        line = f"{phase.title}: {text}; {duration(elapsed)} elapsed"
        if phase.later_seconds is None:
            return line
        left = 0.0 if phase.is_done else remaining_s(phase.seconds, phase_s, fraction)
        return f"{line}, ETA {duration(left + phase.later_seconds)}"


def remaining_s(estimate_s: float, spent_s: float, fraction: float) -> float:
    """Estimate the rest of a phase, moving from `estimate_s` to the observed pace as it advances.

    The early pace is ignored, because it mostly reflects the time to load the models.
    """
    trust = min(1.0, max(0.0, (fraction - 0.1) / 0.4))
    total = (1 - trust) * estimate_s + (trust * spent_s / fraction if trust else 0.0)
    return max(total - spent_s, 0.2 * (1 - fraction) * spent_s)


def duration(seconds: float) -> str:
    """Format a duration as `40 s`, `12 min` or `2 h 05 min`."""
    if round(seconds) < 100:
        return f"{round(seconds)} s"
    hours, minutes = divmod(round(seconds / 60), 60)
    return f"{hours} h {minutes:02d} min" if hours else f"{minutes} min"


def job_seconds(stages: Sequence[StageRecord]) -> float:
    """Return how long the stages' jobs have worked, along the longest chain of `needs`."""
    ends: dict[str, float] = {}
    for stage in stages:
        start = max((ends.get(need, 0.0) for need in stage.needs), default=0)
        own = _shard_seconds(stage) if stage.run is None else _run_seconds(RunDir(stage.run))
        ends[stage.name] = start + own
    return max(ends.values(), default=0.0)


def _folders(stage: StageRecord) -> list[ShardFolder]:
    return [ShardFolder(stage.root / "shards" / key) for key in stage.keys]


def _own_progress(stage: StageRecord) -> ShardProgress | None:
    """Add up what the shards report. One that has not begun counts like the largest that has."""
    begun = [one for folder in _folders(stage) if (one := ShardProgress.read(folder.output))]
    if not begun:
        return None
    totals = [one.total for one in begun]
    total = sum(totals) + (len(stage.keys) - len(begun)) * max(totals)
    return ShardProgress(sum(one.done for one in begun), total, begun[0].unit)


def _shard_seconds(stage: StageRecord) -> float:
    """Return the time during which at least one of the stage's shards was running."""
    spans = []
    for folder, state in zip(_folders(stage), stage.shards(), strict=True):
        if state.status == "done":
            end = folder.done_file.stat().st_mtime
            spans.append((end - state.seconds, end))
        elif state.is_running:
            spans.append((folder.running_file.stat().st_mtime, time.time()))
    total = 0.0
    covered = 0.0
    for start, end in sorted(spans):
        total += max(0.0, end - max(start, covered))
        covered = max(covered, end)
    return total


def _run_seconds(run: RunDir) -> float:
    """Return the duration of a run's latest attempt, or of all its steps if that is longer."""
    if not launch_file(run).exists():
        return 0.0
    rows = read_metrics(run.metrics_file)
    steps_s = sum(row.get("time/step", 0.0) + row.get("time/evaluate", 0.0) for row in rows)
    return float(max(steps_s, run.read_progress().updated - launch_file(run).stat().st_mtime))
