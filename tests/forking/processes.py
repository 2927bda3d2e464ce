"""Finds the fork behind a proxy, for tests that suspend or kill it."""

import os
from contextlib import suppress
from pathlib import Path

import psutil


def working_process(process):
    """Return the fork that runs a process's command, or the process itself if it started cold."""
    output = Path(f"/proc/{process.pid}/fd/1")
    forks = []
    for other in psutil.process_iter(["cmdline"]):
        if any("tests.forking.server" in word for word in other.info["cmdline"] or ()):
            with suppress(OSError):
                if os.getsid(other.pid) == other.pid and output.samefile(f"/proc/{other.pid}/fd/1"):
                    forks.append(other)
    return min(forks, key=psutil.Process.create_time, default=process)
