"""Profiles of steps that were recorded, and of events whose times are given."""

import gzip
import json
from pathlib import Path

import pytest
import torch
from rich.table import Table
from torch.autograd.profiler_util import FunctionEvent

from megadistill.evaluate.report import profile
from megadistill.evaluate.report.profile import Recorder, tables
from megadistill.trainer.timing import timed


def step(size: int) -> None:
    """Trains by products alone and publishes without any."""
    times: dict[str, float] = {}
    with timed(times, "time/step"):
        with timed(times, "time/train"):
            weight = torch.ones(size, size, requires_grad=True)
            (weight @ torch.ones(size, size)).sum().backward()  # type: ignore[no-untyped-call]
        with timed(times, "time/publish"):
            torch.ones(size * size).sort()


def event(name: str, start_s: int, end_s: int, device: str = "cpu") -> FunctionEvent:
    """A phase or an operation, as torch's profiler gives it."""
    return FunctionEvent(  # type: ignore[no-untyped-call]
        *(0, name, 0, start_s * 10**6, end_s * 10**6),
        use_device="cuda" if device == "cuda" else None,
        device_type=getattr(torch._C._autograd.DeviceType, device.upper()),
        is_user_annotation=name.startswith("time/"),
    )


def rows_of(table: Table) -> list[tuple[object, ...]]:
    return list(zip(*(column.cells for column in table.columns), strict=True))


def test_operations_are_sorted_by_self_time(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(profile, "TOP", 3)
    events = []
    for start in (0, 20):
        linear, product = (
            event("aten::linear", start, start + 9),
            event("aten::mm", start, start + 8),
        )
        linear.append_cpu_child(product)  # type: ignore[no-untyped-call]
        events += [event("time/step", start, start + 20), event("time/train", start, start + 10)]
        events += [linear, product, event("time/publish", start + 10, start + 15)]
        events += [event("aten::cat", start + 10, start + 14)]
    phases, operations = tables([*events, event("aten::addmm", 35, 39)])
    assert rows_of(phases) == [
        ("step", "20.000", "50%"),
        ("train", "10.000", "80%"),
        ("publish", "5.000", "0%"),
    ]
    assert [(name, *rest) for name, _, *rest in rows_of(operations)] == [
        ("aten::mm", "8.000", "40.0%"),
        ("aten::cat", "4.000", "20.0%"),
        ("aten::addmm", "2.000", "10.0%"),
    ]


def test_gpu_profiles_count_kernels_instead_of_launches() -> None:
    kernels = [event("sm90_gemm", 1, 4, "cuda"), event("softmax", 4, 5, "cuda")]
    phases, operations = tables([event("time/step", 0, 10), event("aten::mm", 0, 9), *kernels])
    assert rows_of(phases) == [("step", "10.000", "30%")]
    assert rows_of(operations) == [
        ("sm90_gemm", "1", "3.000", "30.0%"),
        ("softmax", "1", "1.000", "10.0%"),
    ]


def test_the_summary_lists_phases_and_operations_of_the_profiled_steps(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(profile, "TOP", 1000)  # their order is up to the machine's load
    summary = tmp_path / "profile" / "summary.txt"
    recorder = Recorder(summary, 2)
    for size in (8, 700, 700, 8):
        assert not summary.exists() or size == 8
        step(size)
        recorder.step()
    rows = [line.split() for line in summary.read_text().splitlines()]
    found = {row[1]: row for row in rows if len(row) > 3}
    share = {name: int(found[name][5].rstrip("%")) for name in ("step", "train", "publish")}
    assert 0 == share["publish"] <= share["step"] <= share["train"]
    assert share["train"] > 0
    assert found["aten::mm"][3] == "2"  # the forward pass, and one gradient
    with gzip.open(summary.with_name("trace.json.gz"), "rt") as stream:
        names = [event.get("name") for event in json.load(stream)["traceEvents"]]
    assert names.count("time/train") == 2


def test_nothing_is_recorded_unless_asked_for(tmp_path: Path) -> None:
    recorder = Recorder(tmp_path / "profile" / "summary.txt", 0)
    step(8)
    recorder.step()
    assert not list(tmp_path.iterdir())
