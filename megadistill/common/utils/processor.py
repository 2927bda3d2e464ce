"""Detection of CPU features, without importing a machine learning library."""

import functools
import re
from pathlib import Path

_BF16_FLAGS = {"avx512_bf16", "amx_bf16", "bf16"}
"""Flags in `/proc/cpuinfo` for bf16 matmul instructions. The last one is ARM's."""
_ZEN_5_FAMILY = 26


@functools.cache
def multiplies_bf16() -> bool:
    """Return whether this CPU has bf16 matmul instructions.

    Without them, torch's bf16 matmuls are slower than fp32: 3 to 20 times with AVX-512, and 100
    times without. This affects laptops, and servers older than Cooper Lake and Zen 4.
    """
    return not _BF16_FLAGS.isdisjoint(_cpuinfo().split())


def has_slow_mkl() -> bool:
    """Return whether MKL, to which torch gives fp32 matmuls, is far slower here than oneDNN.

    That is so on AMD's Zen 5, and assumed for its successors. On Zen 3, MKL is the faster one; see
    results/measurements/README.md#matmuls-on-cpus.
    """
    amd = re.search(r"AuthenticAMD\s+cpu family\s*: (\d+)", _cpuinfo())
    return amd is not None and int(amd[1]) >= _ZEN_5_FAMILY


def _cpuinfo() -> str:
    file = Path("/proc/cpuinfo")
    return file.read_text(encoding="utf-8") if file.is_file() else ""
