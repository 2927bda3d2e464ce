"""The timer behind the `time/...` metrics."""

import time
from collections.abc import Iterator
from contextlib import contextmanager

from torch.profiler import record_function


@contextmanager
def timed(times: dict[str, float], name: str) -> Iterator[None]:
    """Add the block's wall-clock seconds to `times[name]`, and label it `name` in profiles."""
    start = time.perf_counter()
    with record_function(name):
        yield
    times[name] = times.get(name, 0.0) + time.perf_counter() - start
