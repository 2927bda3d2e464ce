"""Timing (wall time on a GPU, process time on a CPU) and peak GPU memory of a function."""

import gc
import time
from collections.abc import Callable

import torch

from megadistill.common.utils.stopwatch import seconds_of

ROUNDS = 5


def on_gpu() -> bool:
    """Check whether the default device is a GPU, in which case GPU work is timed."""
    return torch.get_default_device().type == "cuda"


def synchronize_device() -> None:
    """Wait for queued GPU work to finish."""
    if on_gpu():
        torch.cuda.synchronize()


def clocks(work: Callable[[], object]) -> tuple[float, float]:
    """Run `work` once and return its CPU time and wall time in seconds."""
    synchronize_device()
    cpu = time.process_time()
    wall = time.perf_counter()
    work()
    synchronize_device()
    return time.process_time() - cpu, time.perf_counter() - wall


def best_seconds(work: Callable[[], object]) -> float:
    """Return the best time of several runs after a warmup.

    On a CPU this is process time, which is less affected by other processes than wall time.
    """
    work()
    if on_gpu():
        return min(clocks(work)[1] for _ in range(ROUNDS))
    return min(seconds_of(work, time.process_time) for _ in range(ROUNDS))


def peak_extra_mb(work: Callable[[], object]) -> float:
    """Measure the peak increase in allocated GPU memory while `work` runs, in MiB."""
    gc.collect()
    torch.cuda.empty_cache()
    torch.cuda.reset_peak_memory_stats()
    allocated = torch.cuda.memory_allocated()
    work()
    synchronize_device()
    return (torch.cuda.max_memory_allocated() - allocated) / 2**20
