"""Dispatch of prompts to engines from a shared queue."""

import heapq
from collections import deque
from collections.abc import Hashable, Mapping, Sequence

REFILLS = 16
"""A full engine is refilled once 1 / `REFILLS` of its room is free, which saves requests."""


class Dispatcher[Item: Hashable]:
    """The shared queue of `dispatch: queue`. Like `Scheduler`, it has no clock or threads."""

    def __init__(self, num_engines: int, room: int) -> None:
        """Create a queue for engines that each take at most `room` jobs at a time."""
        self._room = room
        self._refill = max(room // REFILLS, 1)
        self._waiting: deque[tuple[Item, float]] = deque()
        self._pinned: dict[int, list[Item]] = {}
        self._running: dict[Item, tuple[int, float]] = {}
        """The engine and the expected length of each assigned job."""
        self._counts = [0] * num_engines
        self._loads = [0.0] * num_engines
        self._free = set(range(num_engines))
        """The engines that have room for a refill."""

    @property
    def empty(self) -> bool:
        """Whether every job has been assigned."""
        return not self._waiting and not self._pinned

    def add(
        self,
        jobs: Sequence[Item],
        lengths: Sequence[float],
        engines: Mapping[Item, int] | None = None,
    ) -> None:
        """Queue `jobs` by decreasing expected length, behind all earlier ones.

        A job in `engines` goes to that engine at once, even if it is full.
        """
        for job, length in sorted(zip(jobs, lengths, strict=True), key=lambda pair: -pair[1]):
            if engines and job in engines:
                self._pinned.setdefault(engines[job], []).append(job)
                self._start(job, engines[job], length)
            else:
                self._waiting.append((job, length))

    def assign(self) -> dict[int, list[Item]]:
        """Give waiting jobs to the engines with the fewest expected tokens, while any has room."""
        assigned = self._pinned
        self._pinned = {}
        if not self._waiting:
            return assigned
        heap = sorted((self._loads[engine], self._counts[engine], engine) for engine in self._free)
        while heap and self._waiting:
            *_, engine = heapq.heappop(heap)
            job, length = self._waiting.popleft()
            assigned.setdefault(engine, []).append(job)
            self._start(job, engine, length)
            if self._counts[engine] < self._room:
                heapq.heappush(heap, (self._loads[engine], self._counts[engine], engine))
        return assigned

    def finish(self, job: Item) -> None:
        """Free the place of a job that its engine has finished or cut."""
        engine, length = self._running.pop(job)
        self._counts[engine] -= 1
        self._loads[engine] -= length
        if self._counts[engine] + self._refill <= self._room:
            self._free.add(engine)

    def clear(self) -> list[Item]:
        """Remove and return the jobs that are still waiting."""
        jobs = [job for job, _ in self._waiting]
        self._waiting.clear()
        return jobs

    def _start(self, job: Item, engine: int, length: float) -> None:
        self._running[job] = engine, length
        self._counts[engine] += 1
        self._loads[engine] += length
        if self._counts[engine] >= self._room:
            self._free.discard(engine)
