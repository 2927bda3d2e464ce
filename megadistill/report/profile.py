"""The time of a few steps by phase and operation: what torch's profiler sees of rank 0."""

import re
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from rich.console import Console
from rich.table import Table
from torch.profiler import profile, schedule

from megadistill.metrics import ACTIVITIES
from megadistill.support.atomic import atomic_directory

TRACE = "trace.json.gz"
PRODUCTS = re.compile(r"aten::\w*mm$|gemm|nvjet", re.IGNORECASE)
"""Names of matrix products: torch's own, and the kernels of cuBLAS and CUTLASS."""
TOP = 10

Event = Any  # torch's FunctionEvent, which has no types


class Recorder:
    """Records `count` steps after the first, which warms up; 0: none."""

    def __init__(self, summary: Path, count: int) -> None:
        """The file `summary` appears together with a trace for Perfetto or Chrome."""
        self._summary = summary
        self._profile: Any = None  # torch's own, without types
        if count:
            steps = schedule(wait=0, warmup=1, active=count, repeat=1)
            self._profile = profile(schedule=steps, on_trace_ready=self._write)
            self._profile.start()

    def step(self) -> None:
        """Say that a step has ended."""
        if self._profile is not None:
            self._profile.step()

    def _write(self, recorded: Any) -> None:
        with atomic_directory(self._summary.parent, replace=True, sync=False) as made:
            recorded.export_chrome_trace(str(made / TRACE))
            with (made / self._summary.name).open("w", encoding="utf-8") as stream:
                console = Console(file=stream, width=100, highlight=False)
                console.print(*tables(recorded.events()), sep="\n")


def tables(events: Sequence[Event]) -> tuple[Table, Table]:
    """Phases with their share of matrix products, and the operations that took longest.

    Of a GPU its kernels count, of a CPU the operations that the trainer's thread was in.
    """
    spans = {
        name: [event.time_range for event in events if event.name == f"time/{name}"]
        for name in ("step", *ACTIVITIES)
    }
    count, step_s = len(spans["step"]), sum(_seconds(one) for one in spans["step"])
    worked = [event for event in events if not event.is_user_annotation]
    worked = [event for event in worked if event.device_type.name == "CUDA"] or worked
    phases = Table("phase", "seconds a step", "of it matrix products")
    for name, ranges in spans.items():
        if total := sum(map(_seconds, ranges)):
            products = [
                _own_s(event)
                for event in worked
                if PRODUCTS.search(event.name)
                and any(one.start <= event.time_range.start < one.end for one in ranges)
            ]
            phases.add_row(name, f"{total / count:.3f}", f"{sum(products) / total:.0%}")
    seconds: dict[str, list[float]] = {}
    for event in worked:
        seconds.setdefault(event.name, []).append(_own_s(event))
    operations = Table("operation", "calls a step", "seconds a step", "of the step")
    for name, own in sorted(seconds.items(), key=lambda item: -sum(item[1]))[:TOP]:
        row = f"{len(own) / count:,.0f}", f"{sum(own) / count:.3f}", f"{sum(own) / step_s:.1%}"
        operations.add_row(name, *row)
    return phases, operations


def _own_s(event: Event) -> float:
    """Seconds of an operation without those that it called."""
    on_gpu = event.device_type.name == "CUDA"
    return float(event.self_device_time_total if on_gpu else event.self_cpu_time_total) / 1e6


def _seconds(time_range: Any) -> float:
    return float(time_range.end - time_range.start) / 1e6
