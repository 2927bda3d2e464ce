"""Trial runs: start a run in a separate directory, observe it, and kill it early."""

import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path

from megadistill.common.utils.user_files import discard
from megadistill.config import RunConfig, load
from megadistill.launch.rundir import RunDir

POLL_S = 0.02


@dataclass(frozen=True, slots=True, kw_only=True)
class Trial:
    """A running trial, with all roles on this machine."""

    run: RunDir
    process: subprocess.Popen[bytes]
    begun: float = field(default_factory=time.time)
    """Start time, in seconds since the epoch."""

    def until(self, happened: Callable[[], bool]) -> float:
        """Wait until `happened()` is true and return the seconds since the trial started.

        Raises `ValueError` if the run exits first.
        """
        while not happened():
            if self.process.poll() is not None and not happened():
                raise ValueError(
                    f"The run ended early with exit code {self.process.returncode}. "
                    "See the output above for the cause."
                )
            time.sleep(POLL_S)
        return time.time() - self.begun


@contextmanager
def trial(source: str | Path, overrides: Sequence[str], runs_dir: Path) -> Iterator[Trial]:
    """Start or resume a run under `runs_dir`, and kill all its processes when the block ends."""
    arguments = [str(source), *overrides, f"runs_dir={runs_dir}", "log.wandb=off"]
    run = RunDir.of(load(RunConfig, source, arguments[1:]))
    command = [sys.executable, "-m", "megadistill", "train", *arguments]
    process = subprocess.Popen(command, stdin=subprocess.DEVNULL, start_new_session=True)
    try:
        yield Trial(run=run, process=process)
    finally:
        if process.poll() is None:
            os.killpg(process.pid, signal.SIGKILL)  # The orphan killer then kills the roles.
            process.wait()


def record_steps(source: str | Path, overrides: Sequence[str], count: int) -> Path:
    """Profile `count` steps after one warmup step; return the summary file in `RUN.profile`.

    Raises `ValueError` if the run has too few steps.
    """
    path = Path(source)
    file = RunDir(path).config_file if path.is_dir() else path
    config = load(RunConfig, file, overrides)
    if config.steps <= count:
        raise ValueError(
            f"--steps: found {count}, expected fewer than the run's {config.steps} steps, because "
            "the first step is a warmup"
        )
    run_path = RunDir.of(config).path
    run_path.parent.mkdir(parents=True, exist_ok=True)
    profile_dir = run_path.with_name(f"{run_path.name}.profile")
    with tempfile.TemporaryDirectory(
        dir=run_path.parent, prefix=f".{run_path.name}.", ignore_cleanup_errors=True
    ) as folder:
        settings = [*overrides, f"log.profile={count}", "evaluate.every=0"]
        settings += ["evaluate.best=null", "minutes=null"]
        with trial(file, settings, Path(folder)) as running:
            running.until(running.run.profile.exists)
        discard(profile_dir, lambda name: (running.run.profile.parent / name).exists())
        running.run.profile.parent.rename(profile_dir)
    return profile_dir / running.run.profile.name
