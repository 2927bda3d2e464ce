"""The stages of `megadistill verify`: each a process of its own, which is ended when it takes too long.

A stage is a module of this package with `findings(context)`, which yields what it finds as it finds it.
`python -m megadistill.verify.stages NAME FOLDER cpu|cuda full|quick` runs one and writes a line for each.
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
from dataclasses import asdict, dataclass
from importlib import import_module
from pathlib import Path

import psutil

from megadistill.launch.runtime.processes import Exit, kill_group
from megadistill.support.json_files import as_kind, read_json_lines
from megadistill.verify.doctor import Finding, Verdict
from megadistill.verify.findings import Device, StageContext

LIMITS_S: Mapping[str, Mapping[Device, float]] = {
    "environment": {"cpu": 300, "cuda": 300},
    "layers": {"cpu": 600, "cuda": 900},
    "head": {"cpu": 300, "cuda": 600},
    "fp8": {"cpu": 600, "cuda": 900},
    "engines": {"cpu": 600, "cuda": 1200},
    "loop": {"cpu": 900, "cuda": 1800},
    "slurm": {"cpu": 300, "cuda": 900},
}
"""Every stage, in the order in which they build on each other, and the seconds it may take."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Outcome:
    """How a stage ended."""

    stage: str
    seconds: float
    findings: tuple[Finding, ...]

    @property
    def verdict(self) -> Verdict:
        """The worst of its findings; `skip` where it could show nothing here."""
        verdicts = {finding.verdict for finding in self.findings}
        return next((v for v in ("fail", "warn", "pass") if v in verdicts), "skip")


def chosen_stages(only: str | None) -> list[str]:
    """All, or those of a list with commas; raises `ValueError` for a name that is none."""
    names = list(LIMITS_S) if only is None else [name.strip() for name in only.split(",")]
    if unknown := [name for name in names if name not in LIMITS_S]:
        raise ValueError(f"--only: found {unknown[0]!r}, expected some of {', '.join(LIMITS_S)}")
    return names


def run_stage(
    name: str, device: Device, out: Path, *, quick: bool, limit_s: float | None = None
) -> Outcome:
    """Run a stage to its end or its limit; whatever it has started ends with it.

    It works in a new folder below `out`, which is kept where the stage did not pass.
    """
    limit_s, begun = limit_s or LIMITS_S[name][device], time.monotonic()
    out.mkdir(parents=True, exist_ok=True)
    folder = Path(tempfile.mkdtemp(prefix=f"{name}-", dir=out))
    log = folder / "stage.log"
    words = [name, str(folder), device, "quick" if quick else "full"]
    with log.open("wb") as stream:
        process = subprocess.Popen(
            [sys.executable, "-m", __spec__.name, *words],
            stdin=subprocess.DEVNULL,
            stdout=stream,
            stderr=subprocess.STDOUT,
            start_new_session=True,
            env=environment(device),
        )
    code = end_within(process, limit_s)
    findings = read_findings(folder)
    if code != 0:
        problem = f"not done after {limit_s:g} s" if code is None else f"exit code {code}"
        after = f" after {findings[-1].check!r}" if findings else ""
        last = Exit(name=name, code=0, log=log).tail().strip().rpartition("\n")[2]
        advice = f"see {log}; again: megadistill verify --only {name}"
        said = f"{problem}{after}: {last or 'it said nothing'}"
        findings.append(Finding(check="the stage", verdict="fail", found=said, advice=advice))
    outcome = Outcome(stage=name, seconds=time.monotonic() - begun, findings=tuple(findings))
    if outcome.verdict != "fail":
        shutil.rmtree(folder)
    return outcome


def end_within(process: "subprocess.Popen[bytes]", limit_s: float) -> int | None:
    """Its exit code, None where it had to be killed; what it has started is gone, too, also after Ctrl-C."""
    code = None
    try:
        with suppress(subprocess.TimeoutExpired):
            code = process.wait(limit_s)
    finally:
        if code is None:
            for child in psutil.Process(process.pid).children(recursive=True):
                with suppress(psutil.NoSuchProcess):
                    child.kill()  # a run's launcher leads a session of its own
        kill_group(process.pid, signal.SIGKILL)
        process.wait()
    return code


def environment(device: Device) -> dict[str, str]:
    """Of a stage's process: no network, and on a CPU neither GPUs nor more threads than asked for."""
    result = {**os.environ, "HF_HUB_OFFLINE": "1", "WANDB_MODE": "offline", "PYTHONUNBUFFERED": "1"}
    # Megatron and torch warn dozens of times at import of what no user of this project can change.
    result["PYTHONWARNINGS"] = "ignore"
    if device == "cpu":
        result |= {"CUDA_VISIBLE_DEVICES": "", "TRITON_INTERPRET": "1"}
        result.setdefault("OMP_NUM_THREADS", "1")
    return result


def read_findings(folder: Path) -> list[Finding]:
    """What the stage of this folder has found so far."""
    file = folder / "findings.jsonl"
    return [as_kind(Finding, row, file) for row in read_json_lines(file)]


def main(name: str, folder: str, device: Device, extent: str) -> None:
    """Write down each finding of a stage when it is there."""
    context = StageContext(device=device, quick=extent == "quick", folder=Path(folder))
    stage = import_module(f"megadistill.verify.{name}")
    with (context.folder / "findings.jsonl").open("w", encoding="utf-8") as stream:
        for finding in stage.findings(context):
            stream.write(json.dumps(asdict(finding)) + "\n")
            stream.flush()


if __name__ == "__main__":
    main(*sys.argv[1:])  # type: ignore[arg-type]  # as `run_stage` writes them
