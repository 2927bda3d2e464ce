"""The KV cache of a CPU engine takes memory only where it is written."""

import psutil
import torch

from megadistill.inference.backend.cpu_cache import _LazyZeros


def test_a_large_cache_reads_as_zeros_and_takes_no_memory_until_it_is_written():
    before = psutil.Process().memory_info().rss
    with _LazyZeros():
        cache = torch.zeros(2**29, dtype=torch.int8, device="cpu")
        other = torch.zeros(2, 3)
    cache[2**28] = 7
    assert psutil.Process().memory_info().rss - before < 2**26
    assert cache.shape == (2**29,)
    assert cache[2**28 - 1 : 2**28 + 2].tolist() == [0, 7, 0]
    assert other.tolist() == [[0.0] * 3] * 2
