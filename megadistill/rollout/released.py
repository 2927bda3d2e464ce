"""Helpers of version 0.2 that the trainer no longer uses, kept for programs that import them."""

import math
import threading
import time
from collections import deque
from collections.abc import Sequence
from concurrent.futures import Future
from contextlib import suppress

from megadistill.rollout import wire
from megadistill.types import Rollout

Assignments = list[list[wire.Request]]
"""The initial requests of each engine."""


class Arrivals:
    """A buffer that passes one step's rollouts from the engines' threads to the trainer's."""

    def __init__(self, count: int) -> None:
        """Create a buffer that expects `count` rollouts."""
        self.sampling_s = 0.0
        self.waited_s = 0.0
        self._ended = False
        self._error: BaseException | None = None
        self._count = count
        self._num_arrived = 0
        self._buffer: dict[int, Rollout] = {}
        self._changed = threading.Condition()

    def put(self, index: int, rollout: Rollout) -> int:
        """Add the rollout of prompt `index` and return how many have arrived so far."""
        with self._changed:
            self._buffer[index] = rollout
            self._num_arrived += 1
            self._changed.notify_all()
            return self._num_arrived

    def end(self, sampling_s: float, error: BaseException | None = None) -> None:
        """Mark sampling as finished after `sampling_s` seconds. `wait` raises any `error`."""
        with self._changed:
            if not self._ended:
                self._ended = True
                self._error = error
                self.sampling_s = sampling_s
                self._changed.notify_all()

    def end_with(self, sampling: Future[float]) -> None:
        """Mark sampling as finished, with the duration or the error of the `sampling` future."""
        error = sampling.exception()
        self.end(0.0 if error else sampling.result(), error)

    def wait(self, num_tokens: float = math.inf) -> dict[int, Rollout]:
        """Wait until `num_tokens` tokens are buffered or sampling ends.

        Returns the buffered rollouts by prompt index, without removing them.
        """
        start = time.perf_counter()
        with self._changed:
            self._changed.wait_for(
                lambda: (
                    self._ended
                    or (self._num_arrived < self._count and self._num_tokens() >= num_tokens)
                )
            )
            self.waited_s += time.perf_counter() - start
            if self._error is not None:
                raise self._error
            return dict(sorted(self._buffer.items()))

    def take(self, num_tokens: float) -> tuple[dict[int, Rollout], bool]:
        """Wait like `wait`, then remove and return the rollouts and whether sampling has ended."""
        with self._changed:
            rollouts = self.wait(num_tokens)
            self._buffer = {}
            return rollouts, self._ended

    def _num_tokens(self) -> int:
        """Count the prompt and response tokens in the buffer."""
        return sum(
            len(rollout.prompt.token_ids) + len(rollout.response_ids_R)
            for rollout in self._buffer.values()
        )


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
