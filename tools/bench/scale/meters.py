"""CPU time and peak memory of the current process, on Linux."""

import ctypes
import gc
import time
from contextlib import ContextDecorator
from pathlib import Path


class CpuTimer(ContextDecorator):
    """The CPU seconds that one thread spends in blocks, or in functions that it decorates."""

    def __init__(self) -> None:
        self.seconds = 0.0

    def __enter__(self) -> None:
        self.seconds -= time.thread_time()

    def __exit__(self, *_: object) -> None:
        self.seconds += time.thread_time()


class PeakMemory:
    """The peak of the process's anonymous resident memory, above its level at construction.

    This counts what the allocators hold back as well as live objects. It does not count mapped
    files, such as libraries and prompt pools, which the ranks of a node share.
    """

    def __init__(self) -> None:
        gc.collect()
        # Without this, the batch could hide in memory that the startup has freed.
        ctypes.CDLL(None).malloc_trim(0)
        Path("/proc/self/clear_refs").write_text("5")  # This resets VmHWM.
        self.baseline_mib = _status_mib()["RssAnon"]

    def mib(self) -> float:
        """Return the peak so far."""
        status = _status_mib()
        return status["VmHWM"] - status["RssFile"] - status["RssShmem"] - self.baseline_mib


def resident_mib() -> float:
    """Return the process's anonymous resident memory."""
    return _status_mib()["RssAnon"]


def _status_mib() -> dict[str, float]:
    lines = (line.split() for line in Path("/proc/self/status").read_text().splitlines())
    return {words[0].rstrip(":"): int(words[1]) / 1024 for words in lines if words[-1] == "kB"}
