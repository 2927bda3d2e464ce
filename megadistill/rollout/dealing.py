"""Dispatch of prompts to engines: round robin, or from a shared queue."""

from collections import deque
from collections.abc import Sequence
from contextlib import suppress

from megadistill.rollout import wire

Assignments = list[list[wire.Request]]
"""The initial requests of each engine."""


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
