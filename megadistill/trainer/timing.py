"""The timers behind the `time/...` metrics and the deadline."""

import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager

from torch.profiler import record_function


@contextmanager
def timed(times: dict[str, float], name: str) -> Iterator[None]:
    """Add the block's wall-clock seconds to `times[name]`, and label it `name` in profiles."""
    start = time.perf_counter()
    with record_function(name):
        yield
    times[name] = times.get(name, 0.0) + time.perf_counter() - start


class Clock:
    """The time that a run has used, and the durations of the pauses between its steps."""

    def __init__(
        self, started: float | None = None, now: Callable[[], float] = time.monotonic
    ) -> None:
        self._now = now
        self._started = now() if started is None else started
        self._paused_s = 0.0
        self.latest: dict[str, float] = {}
        self.longest: dict[str, float] = {}
        """The seconds of the latest and of the longest pause of each kind."""

    @property
    def seconds(self) -> float:
        """The time since the start."""
        return self._now() - self._started

    @property
    def working_s(self) -> float:
        """The time since the start, without this attempt's pauses."""
        return self.seconds - self._paused_s

    def resume(self, seconds: float, longest: Mapping[str, float]) -> None:
        """Add the time and the pauses of earlier attempts."""
        self._started -= seconds
        self.longest |= longest

    @contextmanager
    def pause(self, kind: str) -> Iterator[None]:
        """Measure a block that is not part of a step."""
        start = self._now()
        yield
        self.latest[kind] = self._now() - start
        self.longest[kind] = max(self.latest[kind], self.longest.get(kind, 0.0))
        self._paused_s += self.latest[kind]
