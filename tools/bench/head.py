"""Benchmark the fused LM head against bare matmuls and other implementations.

`python -m tools.bench head` uses a GPU if there is one, and writes JSON, a table and a plot to
results/measurements/. The implementations are interleaved in every round, so that load affects them
equally. CPU ratios use the minimum CPU time over the rounds, and GPU ratios use wall time. Set
OMP_WAIT_POLICY=passive if other processes share the cores. `head_sweep` is quicker, and compares
chunk and block sizes.
"""

import argparse
import ctypes
import gc
import json
import os
import platform
import statistics
import sys
from collections.abc import Callable
from dataclasses import asdict, dataclass
from functools import partial
from pathlib import Path
from typing import Any

import torch
from matplotlib import pyplot

from megadistill.commands.verify.timing import clocks, on_gpu, peak_extra_mb
from tools.bench.head_rows import PRODUCTS, RIVALS, Problem, communication

OUTPUT = Path(__file__).resolve().parents[2] / "results" / "measurements"
FOUR = (PRODUCTS[0], *PRODUCTS)
TYPES = {"fp32": torch.float32, "bf16": torch.bfloat16}
# The problem sizes: tokens, hidden size, vocabulary.
SIZES = {"cpu": (1024, 576, 49152), "cuda": (32768, 4096, 151936)}
RUNS = {"cpu": ("fp32", "bf16"), "cuda": ("bf16",)}
# Sizes for the scaling test. Time should be linear in T and V, and extra memory constant in T.
GROWTH: dict[str, dict[str, Any]] = {
    "cpu": {"hidden": 128, "T": (1024, 2048, 4096, 8192, 16384), "V": (8192, 16384, 32768, 65536, 131072)},
    "cuda": {"hidden": 1024, "T": (4096, 8192, 16384, 32768, 65536), "V": (18992, 37984, 75968, 151936, 303872)},
}  # fmt: skip
GROWTH_AT = {"cpu": (1024, 32768), "cuda": (8192, 151936)}


@dataclass(frozen=True, slots=True)
class Goal:
    """A target ratio: a row's time relative to bare matmuls, or a speedup over another row."""

    name: str
    parts: tuple[str, ...]
    base: tuple[str, ...]
    limits: dict[str, float]
    """The target for each combination of device and dtype."""
    faster: bool = False


GOALS = (
    Goal("log p + entropy + policy gradient / 3", ("one-pass",), PRODUCTS, {"cpu fp32": 1.2, "cpu bf16": 1.5, "cuda bf16": 1.2}),
    Goal("any upstream gradient / 4", ("two-pass",), FOUR, {"cpu fp32": 1.25, "cuda bf16": 1.2}),
    Goal("teacher log p / 1", ("score",), PRODUCTS[:1], {"cpu fp32": 1.3, "cuda bf16": 1.1}),
    Goal("teacher log p + top-64 / 1", ("score top-64",), PRODUCTS[:1], {"cpu fp32": 1.6, "cuda bf16": 1.25}),
    Goal("gap: student fwd+bwd + teacher / 4", ("one-pass", "score"), FOUR, {"cpu fp32": 1.25, "cuda bf16": 1.2}),
    Goal("reverse KL / 4", ("reverse KL",), FOUR, {"cpu fp32": 1.4, "cuda bf16": 1.25}),
    Goal("JSD / 4", ("JSD",), FOUR, {"cpu fp32": 1.4, "cuda bf16": 1.25}),
    Goal("RAFT's top-512 KL / 4", ("top-512 KL",), FOUR, {}),
    Goal("faster than naive top-512 KL", ("naive top-512 KL",), ("top-512 KL",), {}, True),
    Goal("faster than naive autograd", ("naive",), ("one-pass",), {"cpu fp32": 1.4}, True),
    Goal("faster than chunk-recompute", ("chunk-recompute",), ("one-pass",), {"cpu fp32": 1.7}, True),
    Goal("faster than Liger scaled CE", ("Liger scaled CE",), ("one-pass",), {"cuda bf16": 1.25}, True),
    Goal("faster than Liger's torch path", ("Liger torch path (verl)",), ("one-pass",), {"cuda bf16": 2.5}, True),
    Goal("faster than TRL chunked log-prob", ("TRL chunked log-prob",), ("one-pass",), {}, True),
    Goal("faster than TRL chunked JSD", ("TRL chunked JSD",), ("JSD",), {}, True),
    Goal("faster than Liger JSD", ("Liger JSD",), ("JSD",), {}, True),
)  # fmt: skip


@dataclass(slots=True)
class Row:
    """The measurements of one implementation over all rounds."""

    cpu_s: list[float]
    wall_s: list[float]
    peak_extra_mb: float | None = None
    missing: str | None = None
    """The reason why it could not be measured."""


def extra_mb(work: Callable[[], object]) -> float | None:
    """Measure the peak extra memory of `work`, or return None if that is not possible."""
    if on_gpu():
        return peak_extra_mb(work)
    gc.collect()
    if sys.platform != "linux":
        work()
        return None
    ctypes.CDLL(None).malloc_trim(0)  # Memory that malloc holds on to would hide new allocations.
    before = resident_mb("VmRSS")
    Path("/proc/self/clear_refs").write_text("5")  # resets the maximum
    work()
    return resident_mb("VmHWM") - before


def resident_mb(field: str) -> float:
    """Read `VmRSS` (current) or `VmHWM` (peak) of this process, in MB."""
    lines = Path("/proc/self/status").read_text().splitlines()
    return int(next(line for line in lines if line.startswith(field)).split()[1]) / 1024


def timed(function: Callable[[], object], row: Row) -> None:
    """Run the function once, and record its CPU time and wall time."""
    cpu, wall = clocks(function)
    row.cpu_s.append(cpu)
    row.wall_s.append(wall)


def measure(problem: Problem, rounds: int, only: tuple[str, ...] = ()) -> dict[str, Row]:
    """Measure each implementation's memory, then time all of them and the bare matmuls."""
    functions = problem.implementations()
    if only:
        functions = {name: functions[name] for name in only}
    else:
        functions |= {name: partial(run, problem) for name, run in RIVALS.items()}
    rows = {name: Row([], []) for name in functions}
    for name, function in list(functions.items()):
        problem.clear()
        try:
            if on_gpu():
                function()  # kernels are compiled at their first call
                problem.clear()
            rows[name].peak_extra_mb = extra_mb(function)
        except (ImportError, RuntimeError, TypeError) as error:  # of a rival: its row says why
            if name not in RIVALS:
                raise
            rows[name].missing = f"{type(error).__name__}: {error}".splitlines()[0][:60]
            del functions[name]
    if not only:
        # The bare matmuls allocate two [T, V] tensors, so they run after memory is measured.
        problem.clear()
        functions |= problem.products()
        rows |= {name: Row([], []) for name in PRODUCTS}
    for _ in range(rounds):
        for name, function in functions.items():
            problem.clear()
            timed(function, rows[name])
    return rows


def ratios(rows: dict[str, Row], kind: str) -> list[dict[str, object]]:
    """Compute each target's ratio, by the deciding clock and by wall time."""
    decides = "wall_s" if on_gpu() else "cpu_s"
    found: list[dict[str, object]] = []
    for goal in GOALS:
        if any(rows[name].missing for name in goal.parts):
            continue
        ways: dict[str, tuple[str, Callable[[list[float]], float]]] = {"ratio": (decides, min), "wall": ("wall_s", min), "wall_median": ("wall_s", statistics.median)}  # fmt: skip
        values = {}
        for way, (field, pick) in ways.items():
            part, base = (
                sum(pick(getattr(rows[name], field)) for name in names)
                for names in (goal.parts, goal.base)
            )
            values[way] = round(part / base, 3)
        limit = goal.limits.get(kind)
        met = None if limit is None else (values["ratio"] >= limit) == goal.faster
        found.append({"name": goal.name, "kind": kind, **values, "limit": limit, "met": met})
    return found


def memory_goal(rows: dict[str, Row], kind: str) -> list[dict[str, object]]:
    """Compare the one-pass head's peak memory, excluding main_grad, with its target."""
    own, dense = rows["one-pass"].peak_extra_mb, rows["naive"].peak_extra_mb
    if own is None:
        return []
    if on_gpu():
        name, value, limit = "extra memory, GB beside main_grad", own * 2**20 / 1e9, 1.6
    elif dense is None:
        return []
    else:
        name, value, limit = "extra memory / naive", own / dense, 0.4
    return [{"name": name, "kind": kind, "ratio": round(value, 3), "limit": limit, "met": value <= limit}]  # fmt: skip


def growth(device: str, rounds: int) -> dict[str, list[dict[str, float | None]]]:
    """Measure the policy gradient at five values each of T and V."""
    found: dict[str, list[dict[str, float | None]]] = {"T": [], "V": []}
    tokens_at, vocabulary_at = GROWTH_AT[device]
    sizes = [("T", size, vocabulary_at) for size in GROWTH[device]["T"]]
    sizes += [("V", tokens_at, size) for size in GROWTH[device]["V"]]
    for name, num_tokens, vocab_size in sizes:
        problem = Problem(num_tokens, GROWTH[device]["hidden"], vocab_size, TYPES[RUNS[device][0]])
        row = measure(problem, rounds, only=("one-pass",))["one-pass"]
        size, seconds = (
            num_tokens if name == "T" else vocab_size,
            row.wall_s if on_gpu() else row.cpu_s,
        )
        found[name].append({"size": size, "seconds": min(seconds), "peak_extra_mb": row.peak_extra_mb})  # fmt: skip
    return found


def table(report: dict[str, Any]) -> str:
    """Format the ratios and the raw measurements as Markdown."""
    lines = [
        f"# Vocabulary head, {report['machine']}",
        "",
        f"T={report['T']} D={report['D']} V={report['V']}, {report['threads']} threads, "
        f"{report['rounds']} rounds, torch {report['torch']}. The machine's load was "
        f"{report['load_before']:.1f} before and {report['load_after']:.1f} after.",
        "",
        "| ratio | kind | found | wall min | wall median | limit | met |",
        "| --- | --- | --- | --- | --- | --- | --- |",
    ]
    for r in report["ratios"]:
        limit, met = r["limit"] or "", {None: "", True: "yes", False: "no"}[r["met"]]
        clock = f"{r.get('wall', '')} | {r.get('wall_median', '')}"
        lines.append(f"| {r['name']} | {r['kind']} | {r['ratio']} | {clock} | {limit} | {met} |")
    lines += ["", "| row | type | CPU s | wall s | peak extra MB |", "| --- | --- | --- | --- | --- |"]  # fmt: skip
    for dtype, rows in report["rows"].items():
        for name, row in rows.items():
            peak = "" if row["peak_extra_mb"] is None else f"{row['peak_extra_mb']:.0f}"
            numbers = (
                row["missing"] or f"{min(row['cpu_s']):.3f} | {min(row['wall_s']):.3f} | {peak}"
            )
            lines.append(f"| {name} | {dtype} | {numbers} |")
    errors = ", ".join(f"{k} {v:.1e}" for k, v in report["error"].items())
    sent = ", ".join(f"{name} {size:.0f}" for name, size in report["bytes_per_token"].items())
    return "\n".join(
        [
            *lines,
            "",
            f"Largest log-prob error against float64: {errors}.",
            "",
            f"Bytes a token that a tensor-parallel rank hands to collectives: {sent}; "
            "beside them the hidden gradient, which Megatron sums as for any output layer.",
            "",
        ]
    )


def plot(report: dict[str, Any], path: Path) -> None:
    """Plot the ratios against their targets, and time and memory against T and V."""
    figure, (left, middle, right) = pyplot.subplots(1, 3, figsize=(15, 4.5), layout="constrained")
    shown = [r for r in report["ratios"] if r["limit"]]
    labels = [f"{r['name']} ({r['kind']})" for r in shown]
    left.barh(labels, [r["ratio"] for r in shown], color="#4c78a8", label="measured")
    left.plot([r["limit"] for r in shown], labels, "k|", markersize=16, label="limit")
    left.invert_yaxis()
    left.legend(loc="lower left", bbox_to_anchor=(-0.9, -0.18))
    left.set_title("ratio to bare products, or speed-up")
    for name, points in report["growth"].items():
        sizes = [p["size"] / points[0]["size"] for p in points]
        middle.plot(sizes, [p["seconds"] / points[0]["seconds"] for p in points], "o-", label=name)
        right.plot(sizes, [p["peak_extra_mb"] or 0.0 for p in points], "o-", label=name)
    middle.axline((1, 1), (2, 2), color="grey", linestyle=":")
    middle.set(title="time, relative", xlabel="size, relative", xscale="log", yscale="log")
    right.set(title="peak extra MB beside main_grad", xlabel="size, relative", xscale="log", ylim=(0, None))  # fmt: skip
    for axes in (middle, right):
        axes.legend()
    figure.savefig(path, dpi=110)


def main() -> None:
    """Measure every dtype of the device and the scaling, and write JSON, a table and a plot."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--device", default="cuda" if torch.cuda.is_available() else "cpu")
    parser.add_argument("--sizes", type=int, nargs=3, metavar=("T", "D", "V"))
    parser.add_argument("--rounds", type=int, default=4)
    parser.add_argument("--threads", type=int, default=2)
    parser.add_argument("--output", type=Path, default=OUTPUT)
    options = parser.parse_args()
    torch.set_num_threads(options.threads)
    torch.set_default_device(options.device)
    num_tokens, hidden, vocab_size = options.sizes or SIZES[options.device]
    report: dict[str, Any] = {
        "machine": torch.cuda.get_device_name() if on_gpu() else f"{platform.machine()} {torch.backends.cpu.get_cpu_capability()}",
        "torch": torch.__version__,
        "T": num_tokens, "D": hidden, "V": vocab_size,
        "threads": options.threads,
        "rounds": options.rounds,
        "load_before": os.getloadavg()[0],
        "bytes_per_token": communication(),
        "ratios": [],
        "rows": {},
        "error": {},
    }  # fmt: skip
    measure(Problem(8, 8, 64, torch.float32), 1)  # Warm up one-time allocations.
    for name in RUNS[options.device]:
        kind = f"{options.device} {name}"
        problem = Problem(num_tokens, hidden, vocab_size, TYPES[name])
        report["error"][name] = problem.error()
        measured = measure(problem, options.rounds)
        del problem
        report["rows"][name] = {key: asdict(row) for key, row in measured.items()}
        report["ratios"] += ratios(measured, kind) + memory_goal(measured, kind)
    report["growth"] = growth(options.device, 2)
    report["load_after"] = os.getloadavg()[0]
    options.output.mkdir(parents=True, exist_ok=True)
    stem = options.output / f"head_{'gpu' if on_gpu() else 'cpu'}"
    stem.with_suffix(".json").write_text(json.dumps(report, indent=1) + "\n")
    picture = f"![ratios, and time and memory by size]({stem.name}.png)\n"
    stem.with_suffix(".md").write_text(f"{table(report)}\n{picture}")
    plot(report, stem.with_suffix(".png"))
    print(table(report))


if __name__ == "__main__":
    main()
