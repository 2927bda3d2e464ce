"""Detection of CPU features, without importing a machine learning library."""

import functools
from pathlib import Path

_BF16_FLAGS = {"avx512_bf16", "amx_bf16", "bf16"}
"""Flags in `/proc/cpuinfo` for bf16 matmul instructions. The last one is ARM's."""


@functools.cache
def multiplies_bf16() -> bool:
    """Return whether this CPU has bf16 matmul instructions.

    Without them, torch's bf16 matmuls are slower than fp32: 3 to 20 times with AVX-512, and 100
    times without. This affects laptops, and servers older than Cooper Lake and Zen 4.
    """
    cpuinfo = Path("/proc/cpuinfo")
    flags = set(cpuinfo.read_text(encoding="utf-8").split()) if cpuinfo.is_file() else set()
    return not flags.isdisjoint(_BF16_FLAGS)
