"""Runs cases as whole processes, after whatever they need, and measures them on Linux."""

import ctypes
import grp
import os
import shutil
import subprocess
import sys
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from tools.bench.commands.cases import CASES, KEPT_OUTPUTS, LONG_RUN, Case

ROOT = Path(__file__).parents[3]
PR_SET_CHILD_SUBREAPER = 36


@dataclass(frozen=True, slots=True)
class Cost:
    """The CPU seconds of all of a command's processes, and the peak memory of the largest."""

    cpu_s: float
    peak_mib: int


def measure(words: list[str], directory: Path, exit_codes: tuple[int, ...] = (0,)) -> Cost:
    """Run Python with these arguments on one thread. Raises `RuntimeError` if it fails."""
    # Adopt the processes that outlive their parents, or their time would be counted nowhere.
    ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    settings = {"OMP_NUM_THREADS": "1", "RAYON_NUM_THREADS": "1", "HF_HUB_OFFLINE": "1"}
    log = directory / "last.log"
    with log.open("w") as stream:
        process = subprocess.Popen(
            [sys.executable, *words],
            cwd=directory,
            env=os.environ | settings | {"PYTHONPATH": str(ROOT)},
            stdin=subprocess.DEVNULL,
            stdout=stream,
            stderr=stream,
        )
    usages = []
    with suppress(ChildProcessError):
        while True:
            pid, status, usage = os.wait3(0)
            usages.append(usage)
            if pid == process.pid:
                process.returncode = os.waitstatus_to_exitcode(status)
    if process.returncode not in exit_codes:
        output = log.read_text(errors="replace")[-1500:]
        raise RuntimeError(f"exit code {process.returncode}:\n{output}")
    return Cost(
        cpu_s=round(sum(usage.ru_utime + usage.ru_stime for usage in usages), 2),
        peak_mib=max(usage.ru_maxrss for usage in usages) // 1024,
    )


class Workspace:
    """The inputs and outputs of one size."""

    def __init__(self, parent: Path, scale: int, url: str) -> None:
        self._directory = parent / f"x{scale}"
        self._scale = scale
        self._url = url
        self._baselines: dict[str, Cost] = {}

    def fill(self, word: str) -> str:
        """Replace the placeholders in an argument."""
        return word.format(
            root=ROOT,
            url=self._url,
            group=grp.getgrgid(os.getgid()).gr_name,
            count=30 * self._scale,
            items=5 * self._scale,
            steps=200 * self._scale,
            tokens=2000 * self._scale,
        )

    def run(self, case: Case) -> Cost:
        """Measure a case, after writing its inputs unless they exist."""
        if not self._marker("inputs").exists():
            shutil.rmtree(self._directory, ignore_errors=True)
            self._directory.mkdir(parents=True)
            self._measure("-m", "tools.bench.commands.inputs", str(self._scale))
            self._marker("inputs").touch()
        if case.needs and not self._marker(case.needs).exists():
            self.run(next(other for other in (*CASES, LONG_RUN) if other.name == case.needs))
        # A command that finds its earlier output would skip the work.
        self._marker(case.name).unlink(missing_ok=True)
        if case.name in KEPT_OUTPUTS:
            shutil.rmtree(self._directory / KEPT_OUTPUTS[case.name], ignore_errors=True)
        cost = self._measure(*case.words, exit_codes=case.exit_codes)
        self._marker(case.name).touch()
        return cost

    def run_baseline(self, case: Case) -> Cost:
        """Measure a case's baseline, once for all cases that share it."""
        if case.baseline not in self._baselines:
            words = ("-m", "tools.bench.commands.baselines", *case.baseline.split())
            self._baselines[case.baseline] = self._measure(*words)
        return self._baselines[case.baseline]

    def _marker(self, name: str) -> Path:
        return self._directory / f"{name}.done"

    def _measure(self, *words: str, exit_codes: tuple[int, ...] = (0,)) -> Cost:
        try:
            return measure([self.fill(word) for word in words], self._directory, exit_codes)
        finally:
            output = self._directory / "out"
            if output.is_dir():
                shutil.rmtree(output)
            output.unlink(missing_ok=True)
