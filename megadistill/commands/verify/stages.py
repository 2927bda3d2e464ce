"""The stage runner of `megadistill verify`. Each stage is a process with a time limit.

A stage is a module of this package whose `findings(context)` yields results as they are ready.
`python -m megadistill.commands.verify.stages NAME FOLDER cpu|cuda full|quick` runs one stage and
writes a JSON line per finding.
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
from dataclasses import asdict, dataclass, replace
from importlib import import_module
from pathlib import Path

import psutil

from megadistill.commands.verify.findings import Device, StageContext
from megadistill.commands.verify.home import home_complaint, read_only_home
from megadistill.commands.verify.tracebacks import Traceback, read_tracebacks
from megadistill.common.utils.imports import quick_imports
from megadistill.common.utils.json_files import as_kind, read_json_lines
from megadistill.common.utils.own_process import run_alone
from megadistill.launch.findings import Finding, Verdict, judge
from megadistill.launch.runtime.processes import Exit, kill_group

LIMITS_S: Mapping[str, Mapping[Device, float]] = {
    "environment": {"cpu": 300, "cuda": 300},
    "layers": {"cpu": 600, "cuda": 900},
    "head": {"cpu": 300, "cuda": 600},
    "fp8": {"cpu": 600, "cuda": 900},
    "fit": {"cpu": 300, "cuda": 600},
    "engines": {"cpu": 600, "cuda": 2400},
    "loop": {"cpu": 900, "cuda": 2700},
    "slurm": {"cpu": 300, "cuda": 900},
}
"""Stage -> time limit in seconds per device, in dependency order."""
SITE_STAGES = ("environment", "slurm")
"""The stages that examine the user's own setup, and therefore keep the real home directory."""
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


def chosen_stages(only: str | None) -> list[str]:
    """Parse a comma-separated list of stages (None means all). Raises `ValueError` if unknown."""
    names = list(LIMITS_S) if only is None else [name.strip() for name in only.split(",")]
    if unknown := [name for name in names if name not in LIMITS_S]:
        raise ValueError(f"--only: found {unknown[0]!r}, expected some of {', '.join(LIMITS_S)}")
    return names


def run_stage(
    name: str, device: Device, out: Path, *, quick: bool, limit_s: float | None = None
) -> StageResult:
    """Run a stage until it finishes or times out, then kill any processes that it started.

    The stage works in a new directory under `out`, which is kept only if the stage fails. Its home
    directory is read-only. If that may be why it fails, it runs again with the real one.
    """
    limit_s = limit_s or LIMITS_S[name][device]
    out.mkdir(parents=True, exist_ok=True)

    def new_context() -> StageContext:
        folder = Path(tempfile.mkdtemp(prefix=f"{name}-", dir=out))
        return StageContext(device=device, quick=quick, folder=folder)

    context = new_context()
    if name in SITE_STAGES:
        return _attempt(name, context, limit_s, {})
    outcome = first = _attempt(name, context, limit_s, read_only_home(context.folder))
    complaint = home_complaint(context.folder) if first.tracebacks else None
    if complaint:
        outcome = _attempt(name, new_context(), limit_s, {})
        outcome = replace(outcome, seconds=first.seconds + outcome.seconds)
    if outcome.verdict == "fail":
        return outcome
    home = judge(HOME_CHECK, not complaint, complaint or "works", HOME_ADVICE, otherwise="warn")
    return replace(outcome, findings=(*outcome.findings, home), tracebacks=first.tracebacks)


def _attempt(
    name: str, context: StageContext, limit_s: float, variables: dict[str, str]
) -> StageResult:
    """Run a stage's process once, with `variables` added to its environment."""
    start = time.monotonic()
    folder = context.folder
    log = folder / "stage.log"
    argv = [name, str(folder), context.device, "quick" if context.quick else "full"]
    with log.open("wb") as stream:
        process = subprocess.Popen(
            [sys.executable, "-m", __spec__.name, *argv],
            stdin=subprocess.DEVNULL,
            stdout=stream,
            stderr=subprocess.STDOUT,
            start_new_session=True,
            env=environment(context.device) | variables,
        )
    code = end_within(process, limit_s)
    findings = read_findings(folder)
    if code != 0:
        problem = f"timed out after {limit_s:g} s" if code is None else f"exit code {code}"
        after = f" (last check: {findings[-1].check!r})" if findings else ""
        last_line = Exit(name=name, code=0, log=log).tail().strip().rpartition("\n")[2]
        advice = f"see {log}; rerun with: megadistill verify --only {name}"
        found = f"{problem}{after}: {last_line or 'no output'}"
        findings.append(Finding(check="the stage", verdict="fail", found=found, advice=advice))
    outcome = StageResult(stage=name, seconds=time.monotonic() - start, findings=tuple(findings))
    if outcome.verdict == "fail":
        return replace(outcome, tracebacks=read_tracebacks(folder))
    shutil.rmtree(folder)
    return outcome


def end_within(process: subprocess.Popen[bytes], limit_s: float) -> int | None:
    """Wait for a process and return its exit code, or None on a timeout.

    The process and its descendants are always killed afterward, even on Ctrl-C.
    """
    code = None
    try:
        with suppress(subprocess.TimeoutExpired):
            code = process.wait(limit_s)
    finally:
        if code is None:
            for child in psutil.Process(process.pid).children(recursive=True):
                with suppress(psutil.NoSuchProcess):
                    child.kill()  # A run's launcher has its own session, outside this group.
        kill_group(process.pid, signal.SIGKILL)
        process.wait()
    return code


def environment(device: Device) -> dict[str, str]:
    """Build a stage's environment: offline, and on a CPU with no GPUs and one thread by default."""
    result = {**os.environ, "HF_HUB_OFFLINE": "1", "WANDB_MODE": "offline", "PYTHONUNBUFFERED": "1"}
    # Megatron and torch emit dozens of import warnings that users cannot act on.
    result["PYTHONWARNINGS"] = "ignore"
    if device == "cpu":
        result |= {"CUDA_VISIBLE_DEVICES": "", "TRITON_INTERPRET": "1"}
        result.setdefault("OMP_NUM_THREADS", "1")
    return result


def read_findings(folder: Path) -> list[Finding]:
    """Read the findings that a stage has written to `folder` so far."""
    file = folder / "findings.jsonl"
    return [as_kind(Finding, row, file) for row in read_json_lines(file)]


def main(name: str, folder: str, device: Device, extent: str) -> None:
    """Run a stage, writing each finding as soon as it is available."""
    context = StageContext(device=device, quick=extent == "quick", folder=Path(folder))
    with quick_imports("sklearn"):  # Only transformers' assisted decoding imports it.
        stage = import_module(f"megadistill.commands.verify.{name}")
    with (context.folder / "findings.jsonl").open("w", encoding="utf-8") as stream:
        for finding in stage.findings(context):
            stream.write(json.dumps(asdict(finding)) + "\n")
            stream.flush()


if __name__ == "__main__":
    # `run_stage` passes valid arguments.
    run_alone(lambda: main(*sys.argv[1:]))  # type: ignore[arg-type]
