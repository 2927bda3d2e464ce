"""The GPU that is planned for, given the names that nvidia-smi and Slurm sites use."""

import pytest

from megadistill.config.cluster import ClusterConfig
from megadistill.trainer.planning import gpus


@pytest.mark.parametrize(
    ("line", "rates"),
    [
        ("NVIDIA H100 80GB HBM3, 81559 MiB, 0", "h100"),
        ("NVIDIA H200, 143771 MiB, 0", "h200"),
        ("NVIDIA A100-SXM4-40GB, 40960 MiB, 0", "a100-40gb"),
        ("NVIDIA A100 80GB PCIe, 81920 MiB, 0", "a100"),
        ("NVIDIA L40S, 46068 MiB, 0", "l40s"),
        ("NVIDIA RTX A6000, 49140 MiB, [N/A]", "a40"),
        ("NVIDIA GeForce RTX 4090, 24564 MiB, [N/A]", "rtx4090"),
        ("NVIDIA L4, 23034 MiB, 0", "l4"),
        ("NVIDIA RTX A4000, 16376 MiB, [N/A]", "rtx4090"),
    ],
)
def test_a_local_gpu_has_the_memory_that_nvidia_smi_reports(monkeypatch, line, rates):
    monkeypatch.setattr(gpus, "gpu_lines", lambda: [line])
    gpu = gpus.local_gpu(ClusterConfig(gpus_per_node=1))
    assert gpu.hardware.memory == int(line.split(", ")[1].split()[0]) * 2**20
    assert (gpu.hardware.name, gpu.assumption, gpu.has_bf16) == (rates, None, True)


@pytest.mark.parametrize(("visible", "name"), [("0", "H100"), ("1", "L4"), ("0,1", "L4")])
def test_the_smallest_visible_gpu_counts(monkeypatch, visible, name):
    monkeypatch.setattr(gpus, "gpu_lines", lambda: ["H100, 81559 MiB, 0", "L4, 23034 MiB, 0"])
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", visible)
    assert gpus.local_gpu(ClusterConfig(gpus_per_node=len(visible.split(",")))).name == name


def test_the_setting_takes_precedence_over_nvidia_smi(monkeypatch):
    monkeypatch.setattr(gpus, "gpu_lines", lambda: ["NVIDIA GB10, [N/A], [N/A]"])
    assert "gpu_memory_gb" in gpus.local_gpu(ClusterConfig(gpus_per_node=1)).assumption
    gpu = gpus.local_gpu(ClusterConfig(gpus_per_node=1, gpu_memory_gb=96))
    assert (gpu.hardware.memory, gpu.assumption) == (96e9, None)


@pytest.mark.parametrize(
    ("gpu_type", "gigabytes", "is_assumed"),
    [
        ("H200", 141, False),
        ("a100_80gb", 80, False),
        ("nvidia_a100-sxm4-40gb", 40, False),
        ("a100_3g.20gb", 20, False),
        ("rtx_a6000", 48, False),
        ("rtx3090", 24, False),
        ("l40", 48, False),
        ("a10", 24, False),
        ("a100", 40, True),
        ("gh200", 80, True),  # It has 96 or 144 GB.
        ("ampere", 80, True),
        (None, 80, True),
    ],
)
def test_a_slurm_type_gives_the_memory_or_a_stated_assumption(gpu_type, gigabytes, is_assumed):
    gpu = gpus.requested_gpu(ClusterConfig(gpu_type=gpu_type))
    assert (gpu.hardware.memory, gpu.assumption is not None) == (gigabytes * 1e9, is_assumed)
    exact = gpus.requested_gpu(ClusterConfig(gpu_type=gpu_type, gpu_memory_gb=32))
    assert (exact.hardware.memory, exact.assumption) == (32e9, None)


@pytest.mark.parametrize(
    "name",
    [
        "Tesla V100-SXM2-32GB",
        "Tesla T4",
        "rtx2080ti",
        "v100",
        "rtx8000",
        "Quadro RTX 8000",
        "NVIDIA TITAN RTX",
    ],
)
def test_gpus_from_before_ampere_have_no_bf16(name):
    assert not gpus.requested_gpu(ClusterConfig(gpu_type=name)).has_bf16
