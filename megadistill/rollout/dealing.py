"""Dispatch of prompts to engines: round robin, or from a shared queue."""

import heapq
from collections import deque
from collections.abc import Hashable, Mapping, Sequence
from contextlib import suppress
from typing import Generic, TypeVar

from megadistill.rollout import wire

Assignments = list[list[wire.Request]]
"""The initial requests of each engine."""
Item = TypeVar("Item", bound=Hashable)

REFILLS = 16
"""A full engine is refilled once 1 / `REFILLS` of its room is free, which saves requests."""


class Dispatcher(Generic[Item]):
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
        *,
        urgent: bool = False,
    ) -> None:
        """Queue `jobs` by decreasing expected length, behind all others unless `urgent`.

        A job in `engines` goes to that engine even if it is full, because its tokens are there.
        """
        ordered = []
        for job, length in sorted(zip(jobs, lengths, strict=True), key=lambda pair: -pair[1]):
            if engines and job in engines:
                self._pinned.setdefault(engines[job], []).append(job)
                self._start(job, engines[job], length)
            else:
                ordered.append((job, length))
        if urgent:
            self._waiting.extendleft(reversed(ordered))
        else:
            self._waiting.extend(ordered)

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


class PromptQueue:
    """Requests not yet sent to an engine. The engines' client threads share this queue."""

    def __init__(self, requests: Sequence[wire.Request] = ()) -> None:
        self._requests = deque(requests)

    @property
    def empty(self) -> bool:
        return not self._requests

    def clear(self) -> list[int]:
        """Remove all remaining requests and return their IDs."""
        request_ids = []
        while self._requests:
            with suppress(IndexError):  # Another thread took the last request.
                request_ids.append(self._requests.popleft().id)
        return request_ids

    def next(self) -> wire.More:
        """Return the next request, if any, for an engine that has finished a sequence."""
        try:
            taken = [self._requests.popleft()]
        except IndexError:  # Another thread took the last request.
            taken = []
        return wire.More(requests=taken, last=self.empty)


def round_robin(requests: Sequence[wire.Request], num_engines: int) -> Assignments:
    """Assign requests round robin: request i goes to engine i mod `num_engines`."""
    return [list(requests[index::num_engines]) for index in range(num_engines)]


def longest_first(lengths: Sequence[float], step_size: int) -> list[int]:
    """Order prompt indices by decreasing expected length within each step of `step_size`."""
    return sorted(range(len(lengths)), key=lambda index: (index // step_size, -lengths[index]))


def by_load(
    requests: Sequence[wire.Request], lengths: Sequence[float], num_engines: int, room: int
) -> tuple[Assignments, PromptQueue]:
    """Assign each request, in order, to the engine with the fewest expected tokens.

    No engine gets more than `room` requests. The rest are returned in a queue.
    """
    assignments: Assignments = [[] for _ in range(num_engines)]
    loads = [0.0] * num_engines
    num_assigned = min(len(requests), room * num_engines)
    for request, length in zip(requests[:num_assigned], lengths, strict=False):
        free = [engine for engine in range(num_engines) if len(assignments[engine]) < room]
        engine = min(free, key=lambda index: (loads[index], len(assignments[index])))
        assignments[engine].append(request)
        loads[engine] += length
    return assignments, PromptQueue(requests[num_assigned:])
