"""Profiles a few steps on rank 0 with the PyTorch profiler, by phase and by operation."""

import re
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from rich.table import Table
from torch.profiler import profile, schedule

from megadistill.common.metrics import ACTIVITIES
from megadistill.common.utils.atomic import atomic_directory
from megadistill.common.utils.terminal import plain_console
from megadistill.common.utils.user_files import rescue

TRACE = "trace.json.gz"
PRODUCTS = re.compile(r"aten::\w*mm$|gemm|nvjet", re.IGNORECASE)
"""Matches the names of matmuls: PyTorch's operators, and cuBLAS and CUTLASS kernels."""
TOP = 10

Event = Any  # PyTorch's FunctionEvent, which is untyped.


class Recorder:
    """Records `count` steps after one warmup step. A count of 0 records nothing."""

    def __init__(self, summary: Path, count: int) -> None:
        """Prepare to write the file `summary`, with a trace for Perfetto or Chrome next to it."""
        self._summary = summary
        self._profile: Any = None  # The profiler is untyped.
        if count:
            steps = schedule(wait=0, warmup=1, active=count, repeat=1)
            self._profile = profile(schedule=steps, on_trace_ready=self._write)
            self._profile.start()

    def step(self) -> None:
        """Mark the end of a step."""
        if self._profile is not None:
            self._profile.step()

    def _write(self, recorded: Any) -> None:
        rescue(self._summary.parent, lambda name: name in (TRACE, self._summary.name))
        with atomic_directory(self._summary.parent, replace=True, sync=False) as directory:
            recorded.export_chrome_trace(str(directory / TRACE))
            with (directory / self._summary.name).open("w", encoding="utf-8") as stream:
                console = plain_console(file=stream, width=100, highlight=False)
                console.print(*tables(recorded.events()), sep="\n")


def tables(events: Sequence[Event]) -> tuple[Table, Table]:
    """Tabulate the phases with their share of matmul time, and the slowest operations.

    On a GPU the operations are its kernels. On a CPU they are the operators of the trainer's
    thread.
    """
    spans = {
        name: [event.time_range for event in events if event.name == f"time/{name}"]
        for name in ("step", *ACTIVITIES)
    }
    count = len(spans["step"])
    step_s = sum(_seconds(span) for span in spans["step"])
    operators = [event for event in events if not event.is_user_annotation]
    operators = [event for event in operators if event.device_type.name == "CUDA"] or operators
    phases = Table("phase", "seconds per step", "in matmuls")
    for name, ranges in spans.items():
        if total := sum(map(_seconds, ranges)):
            matmuls = [
                _self_seconds(event)
                for event in operators
                if PRODUCTS.search(event.name)
                and any(span.start <= event.time_range.start < span.end for span in ranges)
            ]
            phases.add_row(name, f"{total / count:.3f}", f"{sum(matmuls) / total:.0%}")
    seconds: dict[str, list[float]] = {}
    for event in operators:
        seconds.setdefault(event.name, []).append(_self_seconds(event))
    operations = Table("operation", "calls per step", "seconds per step", "share of step")
    for name, durations in sorted(seconds.items(), key=lambda item: -sum(item[1]))[:TOP]:
        row = (
            f"{len(durations) / count:,.0f}",
            f"{sum(durations) / count:.3f}",
            f"{sum(durations) / step_s:.1%}",
        )
        operations.add_row(name, *row)
    return phases, operations


def _self_seconds(event: Event) -> float:
    """Return an operation's time, excluding the operations that it called."""
    on_gpu = event.device_type.name == "CUDA"
    return float(event.self_device_time_total if on_gpu else event.self_cpu_time_total) / 1e6


def _seconds(time_range: Any) -> float:
    return float(time_range.end - time_range.start) / 1e6
