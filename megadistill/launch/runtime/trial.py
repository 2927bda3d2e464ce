"""A run on trial: begun in a directory of its own, watched, and given up when enough has been seen."""

import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path

from megadistill.config import RunConfig, load
from megadistill.rundir import RunDir

POLL_S = 0.02


@dataclass(frozen=True, slots=True, kw_only=True)
class Trial:
    """A run at work, all roles on this machine."""

    run: RunDir
    process: "subprocess.Popen[bytes]"
    begun: float = field(default_factory=time.time)
    """Seconds since the epoch."""

    def until(self, happened: Callable[[], bool]) -> float:
        """Wait for it; the seconds since the start. Raises `ValueError` if the run ends before."""
        while not happened():
            if self.process.poll() is not None and not happened():
                raise ValueError(
                    f"the run ended with exit code {self.process.returncode}, sooner than expected; "
                    "the lines above name the cause"
                )
            time.sleep(POLL_S)
        return time.time() - self.begun


@contextmanager
def trial(source: str | Path, overrides: Sequence[str], runs_dir: Path) -> Iterator[Trial]:
    """Begin a run, or go on with it, below `runs_dir`; at the end of the block all of it is killed."""
    words = [str(source), *overrides, f"runs_dir={runs_dir}", "log.wandb=off"]
    run = RunDir.of(load(RunConfig, source, words[1:]))
    command = [sys.executable, "-m", "megadistill", "train", *words]
    process = subprocess.Popen(command, stdin=subprocess.DEVNULL, start_new_session=True)
    try:
        yield Trial(run=run, process=process)
    finally:
        if process.poll() is None:
            os.killpg(process.pid, signal.SIGKILL)  # what guards the roles ends them, too
            process.wait()


def record_steps(source: str | Path, overrides: Sequence[str], count: int) -> Path:
    """Profile `count` steps of a run after its first; the summary, in `RUN.profile`.

    Raises `ValueError` for a run that has not so many.
    """
    path = Path(source)
    file = RunDir(path).config_file if path.is_dir() else path
    config = load(RunConfig, file, overrides)
    if config.steps <= count:
        raise ValueError(
            f"--steps: found {count}, expected less than the run's {config.steps}, for the first "
            "one warms up"
        )
    own = RunDir.of(config).path
    own.parent.mkdir(parents=True, exist_ok=True)
    kept = own.with_name(f"{own.name}.profile")
    with tempfile.TemporaryDirectory(
        dir=own.parent, prefix=f".{own.name}.", ignore_cleanup_errors=True
    ) as folder:
        settings = [*overrides, f"log.profile={count}", "evaluate.every=0"]
        with trial(file, settings, Path(folder)) as begun:
            begun.until(begun.run.profile.exists)
        shutil.rmtree(kept, ignore_errors=True)
        begun.run.profile.parent.rename(kept)
    return kept / begun.run.profile.name
