"""The stage runner of `megadistill verify`. Each stage is a process with a time limit.

A stage is a function of a `StageContext` that yields findings as they are ready.
`python -m megadistill.commands.verify.stages MODULE:FUNCTION FOLDER cpu|cuda full|quick` runs one
and writes a JSON line per finding.
"""

import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from pkgutil import resolve_name
from threading import Event
from typing import Any

import psutil

from megadistill.commands.verify.findings import Device, StageContext
from megadistill.commands.verify.home import home_complaint, read_only_home
from megadistill.commands.verify.tracebacks import Traceback, read_tracebacks
from megadistill.common.utils.imports import quick_imports
from megadistill.common.utils.json_files import as_kind, read_json_lines
from megadistill.common.utils.own_process import run_alone
from megadistill.launch.findings import Finding, Verdict, judge
from megadistill.launch.runtime.processes import Exit, kill_group


@dataclass(frozen=True, slots=True, kw_only=True)
class Stage:
    """A group of checks, and what it needs in order to run beside others on a GPU."""

    name: str
    function: str
    """The generator of its findings, as `package.module:name`."""
    limits_s: Mapping[Device, float]
    """The time limit on each device, in seconds."""
    cores: float = 1.0
    gpu_gib: float = 10.0
    """An upper bound of the memory that its processes hold on one GPU."""
    is_alone: bool = False
    """Whether nothing else may run meanwhile."""
    keeps_home: bool = False
    """Whether it has the real home directory, instead of a read-only one."""


def _stage(name: str, cpu_s: float, cuda_s: float, **needs: Any) -> Stage:
    function = f"{__spec__.parent}.{name}:findings"
    return Stage(name=name, function=function, limits_s={"cpu": cpu_s, "cuda": cuda_s}, **needs)


RUN_CORES = 1.5
"""The cores that a trainer and an engine keep busy while they start."""
STAGES = {
    stage.name: stage
    for stage in (
        _stage("environment", 300, 300, gpu_gib=2, keeps_home=True),
        _stage("layers", 600, 900, gpu_gib=20),
        _stage("head", 300, 600),
        _stage("fp8", 600, 900, gpu_gib=20),
        _stage("fit", 300, 600, gpu_gib=4),
        _stage("engines", 600, 2400, cores=RUN_CORES, gpu_gib=24),
        _stage("loop", 900, 2700, cores=RUN_CORES),
        _stage("slurm", 300, 900, gpu_gib=0, keeps_home=True),
        _stage("speed", 300, 1800, is_alone=True),
    )
}
"""All stages by name, in the order of the report."""
POLL_S = 0.1
DUMP_S = 1.0
"""The time that hung processes get to log their Python stacks."""
HOME_CHECK = "read-only home directory"
HOME_ADVICE = "jobs need a writable home directory; in a container, mount one, and report a bug"


@dataclass(frozen=True, slots=True, kw_only=True)
class StageResult:
    """The findings and duration of one stage."""

    stage: str
    seconds: float
    findings: tuple[Finding, ...]
    tracebacks: tuple[Traceback, ...] = ()

    @property
    def verdict(self) -> Verdict:
        """The worst verdict among the findings, or `skip` if all checks were skipped."""
        # That a stage can start with a read-only home directory does not make it pass.
        verdicts = {
            f.verdict for f in self.findings if f.check != HOME_CHECK or f.verdict != "pass"
        }
        return next((v for v in ("fail", "warn", "pass") if v in verdicts), "skip")


def chosen_stages(
    only: str | None, stages: Mapping[str, Stage] = STAGES, option: str = "--only"
) -> list[Stage]:
    """Parse a comma-separated list of stages (None means all). Raises `ValueError` if unknown."""
    names = list(stages) if only is None else [name.strip() for name in only.split(",")]
    if unknown := [name for name in names if name not in stages]:
        raise ValueError(f"{option}: found {unknown[0]!r}, expected some of {', '.join(stages)}")
    return [stages[name] for name in dict.fromkeys(names)]


@dataclass(frozen=True, slots=True, kw_only=True)
class Runner:
    """The settings with which stages run. Several threads may run stages at once."""

    device: Device
    quick: bool
    out: Path
    """The parent of the stages' working directories."""
    keeps_passed: bool = False
    """Whether a stage's directory is kept even if the stage passes."""
    stop: Event = field(default_factory=Event)
    """Set this to end the running stages as if they had timed out."""

    def run(self, stage: Stage) -> StageResult:
        """Run a stage until it finishes or times out, then kill any processes that it started.

        The stage works in a new directory, and its home directory is read-only. If that may be why
        it fails, it runs again with the real one.
        """
        folder = self._new_folder(stage)
        if stage.keeps_home:
            return self._attempt(stage, folder, {})
        outcome = first = self._attempt(stage, folder, read_only_home(folder))
        complaint = home_complaint(folder) if first.tracebacks else None
        if complaint and not self.stop.is_set():
            outcome = self._attempt(stage, self._new_folder(stage), {})
            outcome = replace(outcome, seconds=first.seconds + outcome.seconds)
        if outcome.verdict == "fail":
            return outcome
        home = judge(HOME_CHECK, not complaint, complaint or "works", HOME_ADVICE, otherwise="warn")
        return replace(outcome, findings=(*outcome.findings, home), tracebacks=first.tracebacks)

    def folders(self, stage: Stage) -> list[Path]:
        """List a stage's working directories, oldest first."""
        return sorted(self.out.glob(f"{stage.name}.*/"), key=lambda path: path.stat().st_mtime)

    def _new_folder(self, stage: Stage) -> Path:
        self.out.mkdir(parents=True, exist_ok=True)
        return Path(tempfile.mkdtemp(prefix=f"{stage.name}.", dir=self.out))

    def _attempt(self, stage: Stage, folder: Path, variables: dict[str, str]) -> StageResult:
        """Run a stage's process once, with `variables` added to its environment."""
        start = time.monotonic()
        log = folder / "stage.log"
        argv = [stage.function, str(folder), self.device, "quick" if self.quick else "full"]
        with log.open("wb") as stream:
            process = subprocess.Popen(
                [sys.executable, "-m", __spec__.name, *argv],
                stdin=subprocess.DEVNULL,
                stdout=stream,
                stderr=subprocess.STDOUT,
                start_new_session=True,
                env=environment(self.device) | variables,
            )
        try:
            code = wait_within(process, stage.limits_s[self.device], self.stop)
            last_line = Exit(name=stage.name, code=0, log=log).tail().strip().rpartition("\n")[2]
        finally:
            kill_all(process)
        seconds = time.monotonic() - start
        findings = read_findings(folder)
        if code != 0:
            problem = f"timed out after {seconds:.0f} s" if code is None else f"exit code {code}"
            after = f" (last check: {findings[-1].check!r})" if findings else ""
            advice = f"see {log}; rerun with `--only {stage.name}`"
            found = f"{problem}{after}: {last_line or 'no output'}"
            findings.append(Finding(check="the stage", verdict="fail", found=found, advice=advice))
        outcome = StageResult(stage=stage.name, seconds=seconds, findings=tuple(findings))
        if outcome.verdict == "fail":
            return replace(outcome, tracebacks=read_tracebacks(folder))
        if not self.keeps_passed:
            shutil.rmtree(folder)
        return outcome


def wait_within(process: subprocess.Popen[bytes], limit_s: float, stop: Event) -> int | None:
    """Wait for a process and return its exit code, or None on a timeout or once `stop` is set."""
    deadline = time.monotonic() + limit_s
    while process.poll() is None and time.monotonic() < deadline:
        if stop.wait(POLL_S):
            break
    return process.returncode


def kill_all(process: subprocess.Popen[bytes]) -> None:
    """Kill a process and its descendants. If it still runs, they first log where they are."""
    if process.poll() is None:
        parent = psutil.Process(process.pid)
        # A run's launcher has its own session, outside the process group.
        family = [*parent.children(recursive=True)[::-1], parent]
        for member in family:
            with suppress(psutil.Error):
                member.rlimit(psutil.RLIMIT_CORE, (0, 0))
                member.send_signal(signal.SIGABRT)  # Python's fault handler prints the stacks.
        _, alive = psutil.wait_procs(family[:-1], timeout=DUMP_S)
        with suppress(subprocess.TimeoutExpired):
            process.wait(DUMP_S)
        for member in alive:
            with suppress(psutil.NoSuchProcess):
                member.kill()
    kill_group(process.pid, signal.SIGKILL)
    process.wait()


def environment(device: Device) -> dict[str, str]:
    """Build a stage's environment: offline, and on a CPU with no GPUs and one thread by default."""
    result = {**os.environ, "HF_HUB_OFFLINE": "1", "WANDB_MODE": "offline", "PYTHONUNBUFFERED": "1"}
    # Megatron and torch emit dozens of import warnings that users cannot act on.
    result["PYTHONWARNINGS"] = "ignore"
    result["PYTHONFAULTHANDLER"] = "1"  # A crash in native code then logs its Python stack.
    if device == "cpu":
        result |= {"CUDA_VISIBLE_DEVICES": "", "TRITON_INTERPRET": "1"}
        result.setdefault("OMP_NUM_THREADS", "1")
    return result


def read_findings(folder: Path) -> list[Finding]:
    """Read the findings that a stage has written to `folder` so far."""
    file = folder / "findings.jsonl"
    return [as_kind(Finding, row, file) for row in read_json_lines(file)]


def main(function: str, folder: str, device: Device, extent: str) -> None:
    """Run a stage, writing each finding as soon as it is available."""
    context = StageContext(device=device, quick=extent == "quick", folder=Path(folder))
    with quick_imports("sklearn"):  # Only transformers' assisted decoding imports it.
        findings = resolve_name(function)
    with (context.folder / "findings.jsonl").open("w", encoding="utf-8") as stream:
        for finding in findings(context):
            stream.write(json.dumps(asdict(finding)) + "\n")
            stream.flush()


if __name__ == "__main__":
    # `Runner` passes valid arguments.
    run_alone(lambda: main(*sys.argv[1:]))  # type: ignore[arg-type]
