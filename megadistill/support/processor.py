"""What this machine's processor does in hardware; needs no machine-learning library."""

import functools
from pathlib import Path

_PRODUCTS = {"avx512_bf16", "amx_bf16", "bf16"}
"""What `/proc/cpuinfo` calls them; the last is ARM's."""


@functools.cache
def multiplies_bf16() -> bool:
    """Whether this CPU has instructions that multiply bf16 numbers.

    Where it has none, torch multiplies them more slowly than fp32 ones: at a twentieth to a third of the rate
    with AVX-512, at a hundredth without. So it is on laptops, and on servers before Cooper Lake and Zen 4.
    """
    cpuinfo = Path("/proc/cpuinfo")
    words = set(cpuinfo.read_text(encoding="utf-8").split()) if cpuinfo.is_file() else set()
    return not words.isdisjoint(_PRODUCTS)
