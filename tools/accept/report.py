"""The output of `python -m tools.accept`: a log for each job, and a summary as JSON and as text."""

import json
import shutil
import time
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path

from megadistill.commands.verify.results import WORDS, machine, stage_summary, write_results
from megadistill.commands.verify.scheduling import Progress
from megadistill.commands.verify.stages import STAGES, Runner, Stage, StageResult, read_findings
from megadistill.common.utils.atomic import write_atomic
from megadistill.launch.findings import Finding
from tools.accept.logs import Crash, crashes, read_logs

MAX_CELL = 200
UNFINISHED = ("not started", "running")


@dataclass(slots=True, kw_only=True)
class JobState:
    """The current status of a job."""

    status: str = "not started"
    started_s: float | None = None
    """The time at which it started, in seconds since the command did."""
    seconds: float = 0.0
    found: str = ""
    findings: Sequence[Finding] = ()
    crashes: Sequence[Crash] = field(default_factory=list)


class Report:
    """The files in the output directory, and the lines on the terminal."""

    def __init__(self, jobs: Sequence[Stage], runner: Runner, out: Path) -> None:
        self._jobs = jobs
        self._runner = runner
        self._out = out
        self._start = time.monotonic()
        self._machine = machine()
        self._states = {job.name: JobState() for job in jobs}
        out.mkdir(parents=True, exist_ok=True)

    @property
    def has_passed(self) -> bool:
        """Whether every job has finished without a failure."""
        return all(state.status not in (*UNFINISHED, "failed") for state in self._states.values())

    def update(self, progress: Progress) -> None:
        """Save the logs of the jobs that are running or have just finished, and the summary."""
        now_s = time.monotonic() - self._start
        for job in self._jobs:
            state = self._states[job.name]
            if job.name in progress.running:
                state.status = "running"
                state.started_s = now_s if state.started_s is None else state.started_s
                state.seconds = now_s - state.started_s
                self._save_log(job)
                folders = self._runner.folders(job)
                state.findings = read_findings(folders[-1]) if folders else ()
            elif state.status == "running":
                self._finish(job, progress.finished[job.name])
                print(f"[{now_s:4.0f} s] {self._row(job.name)}", flush=True)
                if job.name in STAGES:
                    outcomes = [one for name, one in progress.finished.items() if name in STAGES]
                    write_results(self._out, "cuda", outcomes, quick=self._runner.quick)
        jobs = {name: asdict(state) for name, state in self._states.items()}
        summary = {"passed": self.has_passed, "seconds": now_s, **self._machine, "jobs": jobs}
        write_atomic(self._out / "summary.json", json.dumps(summary, indent=1), sync=False)
        write_atomic(self._out / "summary.txt", self.text(), sync=False)

    def text(self) -> str:
        """Format each distinct exception, the measurements of `precision`, and a table of jobs."""
        places: dict[str, list[str]] = {}
        for name, state in self._states.items():
            for crash in state.crashes:
                places.setdefault(crash.traceback, []).append(f"{name} ({crash.log})")
        lines = [f"== {', '.join(names)}\n{traceback}\n" for traceback, names in places.items()]
        measured = self._states.get("precision", JobState()).findings
        lines += [f"{finding.check}: {finding.found}" for finding in measured]
        return "\n".join([*lines, "", *map(self._row, self._states), ""]).lstrip("\n")

    def _finish(self, job: Stage, outcome: StageResult) -> None:
        state = self._states[job.name]
        logs = self._save_log(job)
        state.status = WORDS[outcome.verdict]
        state.seconds = outcome.seconds
        state.findings = outcome.findings
        state.found, _ = stage_summary(outcome)
        if outcome.verdict == "fail":
            state.crashes = crashes(logs)
        else:
            for folder in self._runner.folders(job):
                shutil.rmtree(folder, ignore_errors=True)

    def _save_log(self, job: Stage) -> dict[str, str]:
        logs = read_logs(self._runner.folders(job))
        text = "".join(f"==> {name} <==\n{content}\n" for name, content in logs.items())
        write_atomic(self._out / f"{job.name}.log", text, sync=False)
        return logs

    def _row(self, name: str) -> str:
        state = self._states[name]
        found = " ".join(state.found.split())[: MAX_CELL * (2 if state.status == "failed" else 1)]
        return f"{name:15} {state.status:11} {state.seconds:4.0f} s  {found}".rstrip()
