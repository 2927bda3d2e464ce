"""The processes of the GPU benchmark's sides, and the GPU memory that they take."""

import os
import re
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

import psutil

POLL_S = 0.01
LOG_TAIL = 2500
"""The number of characters at the end of a failed process's log that are shown."""


class Process:
    """A Python module in its own process, with its output in a log file."""

    def __init__(
        self, module: Sequence[str], log: Path, environment: Mapping[str, str], timeout_s: float
    ) -> None:
        """Start `python -m MODULE ...`. `timeout_s` limits each wait for it."""
        self._log = log
        self._timeout_s = timeout_s
        self.started = time.time()
        with log.open("w") as stream:
            self._process = subprocess.Popen(
                [sys.executable, "-m", *module],
                env=os.environ | environment,
                stdin=subprocess.PIPE,
                stdout=stream,
                stderr=subprocess.STDOUT,
                bufsize=0,
            )

    def proceed(self) -> None:
        """Let the process go on from its next wait. `until` notices if it has died."""
        assert self._process.stdin is not None
        with suppress(BrokenPipeError):
            self._process.stdin.write(b"\n")

    def has_succeeded(self) -> bool:
        return self._process.poll() == 0

    def until(self, happened: Callable[[], object]) -> float:
        """Return the time at which `happened()` becomes true.

        Raises `RuntimeError` if the process exits first, or if the wait times out.
        """
        deadline = time.time() + self._timeout_s
        while not happened():
            code = self._process.poll()
            if (code is not None and not happened()) or time.time() > deadline:
                what = "timed out" if code is None else f"exited with code {code}"
                tail = self._log.read_text(errors="replace")[-LOG_TAIL:]
                raise RuntimeError(f"The process {what}. {self._log} ends with:\n{tail}")
            time.sleep(POLL_S)
        return time.time()

    def close(self) -> None:
        """Kill the process and its descendants, and wait until they have released the GPU."""
        if self._process.poll() is None:
            root = psutil.Process(self._process.pid)
            tree = [root, *root.children(recursive=True)]
            for one in tree:
                with suppress(psutil.NoSuchProcess):
                    one.kill()
            while any(map(_is_exiting, tree)):
                time.sleep(POLL_S)
        self._process.communicate()


def _is_exiting(process: psutil.Process) -> bool:
    """Check whether a killed process still has a thread that may hold its memory."""
    try:
        return process.status() != psutil.STATUS_ZOMBIE or process.num_threads() > 1
    except psutil.NoSuchProcess:
        return False


def query_gpu(field: str, *options: str) -> list[str]:
    """Build the command with which nvidia-smi prints a field of each GPU."""
    return ["nvidia-smi", f"--query-gpu={field}", "--format=csv,noheader", *options]


@contextmanager
def peak_memory() -> Iterator[Callable[[], float | None]]:
    """Sample the memory that all processes use on the GPU; yield a reader of its peak in GiB."""
    gpu = os.environ.get("CUDA_VISIBLE_DEVICES", "0").partition(",")[0]
    command = query_gpu("memory.used", f"--id={gpu}", "--loop-ms=250")
    with tempfile.NamedTemporaryFile() as file:

        def peak_gib() -> float | None:
            sizes = re.findall(r"(\d+) MiB", Path(file.name).read_text())
            return max((int(size) / 1024 for size in sizes), default=None)

        with subprocess.Popen(command, stdout=file, stderr=subprocess.DEVNULL) as sampler:
            try:
                yield peak_gib
            finally:
                sampler.kill()
