"""Times short pieces of work, also with a clock that advances in coarse ticks."""

import time
from collections.abc import Callable

MAX_TICK_S = 0.05
"""How long to wait for a clock to advance, before using wall time instead."""


def seconds_of(work: Callable[[], object], clock: Callable[[], float]) -> float:
    """Return the time of one call, which is never 0.

    Process time advances only every few milliseconds under `ulimit -t` and in some sandboxes, so
    the call is repeated until the clock has moved.
    """
    wall_start = time.perf_counter()
    start = clock()
    calls = 0
    while True:
        work()
        calls += 1
        if (elapsed := clock() - start) > 0:
            return elapsed / calls
        if (elapsed := time.perf_counter() - wall_start) > MAX_TICK_S:
            return elapsed / calls
