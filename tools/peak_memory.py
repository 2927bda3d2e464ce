"""Run a command and report the peak memory of all the processes that it starts, on Linux.

    python tools/peak_memory.py tools/quickstart.sh

Memory is the sum of the processes' proportional set sizes (PSS), which counts a shared page once.
Daemons count too, so a Slurm job is included if the command starts the cluster.
"""

import argparse
import ctypes
import subprocess
import sys
import time
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass

import psutil

PR_SET_CHILD_SUBREAPER = 36
GB = 1e9
LISTED_BYTES = 50e6
"""Processes that never use this much are left out of the table, but count in the sum."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Usage:
    """The memory of one process at one moment."""

    command: str
    pss_bytes: int


def sample() -> dict[int, Usage]:
    """Measure every descendant of this process, by process ID."""
    usages = {}
    for process in psutil.Process().children(recursive=True):
        with suppress(psutil.NoSuchProcess, psutil.AccessDenied):
            command = " ".join(process.cmdline()[1:]) or process.name()
            usages[process.pid] = Usage(command=command, pss_bytes=process.memory_full_info().pss)
    return usages


def total_bytes(usages: Mapping[int, Usage]) -> int:
    """Sum the memory of the processes in one sample."""
    return sum(usage.pss_bytes for usage in usages.values())


def main() -> int:
    """Run the command, print the table, and return the command's exit code."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--every", type=float, default=0.25, help="Seconds between samples.")
    parser.add_argument("command", nargs=argparse.REMAINDER, help="The command and its arguments.")
    options = parser.parse_args()
    if not options.command:
        parser.error("name a command to run")
    # Adopt orphans, so that daemons remain descendants of this process.
    ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1)
    start = time.monotonic()
    child = subprocess.Popen(options.command)
    peak: dict[int, Usage] = {}
    peak_s = 0.0
    highest: dict[int, Usage] = {}
    while child.poll() is None:
        usages = sample()
        if total_bytes(usages) > total_bytes(peak):
            peak = usages
            peak_s = time.monotonic() - start
        for pid, usage in usages.items():
            if pid not in highest or usage.pss_bytes > highest[pid].pss_bytes:
                highest[pid] = usage
        time.sleep(options.every)
    print("\nGB at the peak  own peak  process")
    for pid, usage in highest.items():
        if usage.pss_bytes >= LISTED_BYTES:
            at_peak = peak[pid].pss_bytes if pid in peak else 0
            print(f"{at_peak / GB:14.2f}  {usage.pss_bytes / GB:8.2f}  {usage.command[:70]}")
    print(f"Peak: {total_bytes(peak) / GB:.2f} GB after {peak_s:.0f} s")
    return child.returncode


if __name__ == "__main__":
    sys.exit(main())
