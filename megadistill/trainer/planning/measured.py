"""Replaces the planner's assumed rates with those that `megadistill verify` measured on GPUs."""

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Annotated, Literal

from pydantic import Field

from megadistill.common.utils.escaping import single_line
from megadistill.common.utils.json_files import as_kind, read_json
from megadistill.config.cluster import ClusterConfig
from megadistill.trainer.planning.gpus import Gpu, card_of, listed_gpu, requested_gpu
from megadistill.trainer.planning.hardware import Hardware

RATES = {
    "training": ("training", 1e12, "TFLOP/s"),
    "decoding": ("decoding", 1e9, "GB/s"),
    "node_link": ("links within a node", 1e9, "GB/s"),
    "network": ("links between nodes", 1e9, "GB/s"),
    "storage": ("weight sync via files", 1e9, "GB/s"),
}
"""A rate's key in the report -> its label, and the size and name of the unit it is shown in."""
ADVICE = "Run `megadistill verify` on one of your GPU nodes, without --quick or --only."


@dataclass(frozen=True, slots=True)
class _Machine:
    gpus: list[str]


@dataclass(frozen=True, slots=True)
class _Report:
    """The parts of `verify.json` or `bug-report.json` that the planner reads."""

    device: Literal["cpu", "cuda"]
    hardware: _Machine
    rates: dict[str, Annotated[float, Field(ge=1e5, lt=1e20)]] = field(default_factory=dict)
    """FLOPs or bytes per second, by key of `RATES`. The minimum rejects TFLOP/s and GB/s."""


def unusable_device(device: str, gpus: Sequence[str]) -> str | None:
    """Describe the device if its rates are not those of one real type of GPU.

    `gpus` has a line from nvidia-smi for each GPU.
    """
    names = {line.partition(",")[0] for line in gpus}
    if device != "cuda":
        return "a CPU"
    if any("emulated" in name.lower() for name in names):
        return "emulated GPUs"
    if len(names) != 1:
        return "several types of GPU" if names else "a device that nvidia-smi did not list"
    return None


def measured_gpu(path: Path, cluster: ClusterConfig) -> Hardware:
    """Read the GPU and its rates from a report of `verify`, or from its output directory.

    Raises `ValueError` unless they are those of a real GPU of the type that `cluster` requests.
    """
    file = path / "verify.json" if path.is_dir() else path
    try:
        values = read_json(file)
    except ValueError:
        raise ValueError(f"--rates: {file} does not hold one JSON object. {ADVICE}") from None
    if values is None or "stages" not in values:
        problem = "does not exist" if values is None else "is not a report of `verify`"
        raise ValueError(f"--rates: {file} {problem}. {ADVICE}")
    report = as_kind(_Report, values, file)
    if device := unusable_device(report.device, report.hardware.gpus):
        raise ValueError(f"--rates: {file} was measured on {device}. {ADVICE}")
    rates = {key: rate for key, rate in report.rates.items() if key in RATES}
    if not rates:
        raise ValueError(f"--rates: {file} holds no rates. {ADVICE}")
    gpu = listed_gpu(report.hardware.gpus[0], cluster)
    if not _is_requested(gpu, cluster):
        raise ValueError(
            f"cluster.gpu_type: found {cluster.gpu_type!r}, but {file} was measured on "
            f"{gpu.name!r}. Use a report from the GPUs that the run requests."
        )
    nominal = gpu.hardware
    training = rates.get("training", nominal.pass_share * nominal.flops)
    decoding = rates.get("decoding", nominal.decode_share * nominal.bandwidth)
    return replace(
        nominal,
        pass_share=training / nominal.flops,
        decode_share=decoding / nominal.bandwidth,
        node_link=rates.get("node_link", nominal.node_link),
        network=rates.get("network", nominal.network),
        storage=rates.get("storage", nominal.storage),
        provenance=f"{_describe(rates, gpu.name, nominal)} {gpu.assumption or ''}".strip(),
    )


def _is_requested(gpu: Gpu, cluster: ClusterConfig) -> bool:
    """Check the GPU's type and size, as far as `cluster.gpu_type` tells them."""
    card = card_of(cluster.expanded_gpu_type)
    requested = requested_gpu(cluster)
    has_size = requested.assumption is not None or requested.hardware.name == gpu.hardware.name
    return card is None or (card == card_of(gpu.name) and has_size)


def _describe(rates: dict[str, float], gpu: str, nominal: Hardware) -> str:
    measured = [
        f"{label} at {rates[key] / size:.4g} {unit}"
        for key, (label, size, unit) in RATES.items()
        if key in rates
    ]
    assumed = [label for key, (label, _, _) in RATES.items() if key not in rates]
    assumed.append("latencies and the cost of parallelism")
    return (
        f"Modeled from rates measured on {single_line(gpu)}: {', '.join(measured)}.\n"
        f"Still assumed, as for {nominal.name}: {', '.join(assumed)}."
    )
