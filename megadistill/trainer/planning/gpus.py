"""Finds the GPU to plan for: this machine's, or the one that the `cluster` settings describe."""

import os
import re
from dataclasses import dataclass, replace

from megadistill.config.cluster import ClusterConfig
from megadistill.launch.node_checks import gpu_lines
from megadistill.trainer.planning.hardware import GPUS, Hardware

MIB = 2**20
CARDS = {
    "h200": "h200",
    "h100|h800": "h100",
    "a100|a800": "a100",
    "l40s?|6000 ?ada": "l40s",
    "a40|a6000": "a40",
    "[34]090|a10g?|a5000": "rtx4090",
    "l4": "l4",
}
"""A pattern in a GPU's name -> the entry of `GPUS` with its memory and about its speed."""
WITHOUT_BF16 = "v100s?|p100|p40|t4|k80|[12]080|quadro rtx|rtx ?8000|titan"
"""The common GPUs from before Ampere."""
_SIZE = re.compile(r"(?<![a-z\d])(\d{2,3}) ?gb?(?![a-z\d])")


@dataclass(frozen=True, slots=True)
class Gpu:
    """A GPU as it is planned for."""

    name: str
    hardware: Hardware
    assumption: str | None = None
    """A sentence about what had to be guessed, if its memory is not known."""

    @property
    def has_bf16(self) -> bool:
        return not _mentions(self.name, WITHOUT_BF16)

    @property
    def may_have_fp8(self) -> bool:
        """False for the known GPUs from before Hopper."""
        return self.has_bf16 and card_of(self.name) in (None, "h100", "h200")

    def __str__(self) -> str:
        return f"{self.name} ({self.hardware.memory / 1e9:.0f} GB)"


def requested_gpu(cluster: ClusterConfig) -> Gpu:
    """Return the GPU that a Slurm job gets."""
    return _gpu(cluster.expanded_gpu_type, cluster.gpu_memory_gb and 1e9 * cluster.gpu_memory_gb)


def local_gpu(cluster: ClusterConfig) -> Gpu:
    """Return the smallest of this machine's GPUs that a run uses. The settings take precedence."""
    lines = gpu_lines() or []
    visible = os.environ.get("CUDA_VISIBLE_DEVICES", "").split(",")
    # Inside a Slurm job, nvidia-smi lists only the job's GPUs, whatever their numbers.
    if all(one.isdecimal() and int(one) < len(lines) for one in visible):
        lines = [lines[int(one)] for one in visible]
    cards = [listed_gpu(line, cluster) for line in lines[: cluster.gpus_per_node]]
    return min(cards, key=lambda card: card.hardware.memory, default=requested_gpu(cluster))


def listed_gpu(line: str, cluster: ClusterConfig) -> Gpu:
    """Describe the GPU in a line from nvidia-smi. `cluster.gpu_memory_gb` takes precedence."""
    name, _, rest = line.partition(",")
    size = re.match(r"\s*(\d+)\sMiB", rest)  # It is "[N/A]" for unified memory and with MIG.
    memory = 1e9 * cluster.gpu_memory_gb if cluster.gpu_memory_gb else size and int(size[1]) * MIB
    card = _gpu(name, memory)
    return card if memory else replace(card, assumption=_assumption(name, card.hardware))


def card_of(name: str | None) -> str | None:
    """Return the entry of `GPUS` that a GPU's name stands for, or None if it is unknown."""
    return next((key for pattern, key in CARDS.items() if _mentions(name or "", pattern)), None)


def _gpu(name: str | None, memory: float | None) -> Gpu:
    """Describe a GPU by what is known of it. An unknown type has the speed of one of its size."""
    key = card_of(name)
    if memory is None and (size := _SIZE.search(_words(name or ""))):
        memory = 1e9 * int(size[1])
    assumption = None
    if memory is None and key in (None, "a100"):
        key = "h100" if key is None else "a100-40gb"
        assumption = _assumption(name, GPUS[key])
    if memory is None:
        assert key is not None
        return Gpu(name or "GPU", GPUS[key], assumption)
    cards = [card for card in GPUS.values() if key is None or card.name.partition("-")[0] == key]
    nearest = min(cards, key=lambda card: abs(card.memory - memory))
    return Gpu(name or "GPU", replace(nearest, memory=memory))


def _assumption(name: str | None, hardware: Hardware) -> str:
    which = f"of GPU type {name!r}" if name else "of the GPUs"
    return (
        f"The memory {which} is not known, so the plan assumes {hardware.memory / 1e9:.0f} GB. If "
        "that is wrong, add cluster.gpu_memory_gb=N to the command or the site profile."
    )


def _mentions(name: str, pattern: str) -> bool:
    return re.search(rf"(?:\b|rtx)(?:{pattern})(?!\d)", _words(name)) is not None


def _words(name: str) -> str:
    return re.sub(r"[-_.]", " ", name.lower())
