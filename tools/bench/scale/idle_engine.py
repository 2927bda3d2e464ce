"""A simulated vLLM engine, which runs in virtual time.

It follows vLLM's V1 scheduler (`vllm/v1/core/sched/scheduler.py`). Requests are admitted in order of
arrival while their context fits into the KV cache. When the cache is full, the newest running
request is preempted, and its context is computed again when it is readmitted.
"""

import heapq
import itertools
import math
from collections import deque
from dataclasses import dataclass

from megadistill.inference.rollout.scheduler import Job
from megadistill.trainer.planning.sampling import EngineModel


@dataclass(slots=True, eq=False)
class Response:
    """A response whose final length is already decided."""

    prompt: int
    length: int
    sampled: int = 0
    """The tokens so far. It is out of date while the response is running."""
    first_version: int | None = None
    """The version of the weights that sampled the first token."""

    @property
    def tokens(self) -> int:
        return self.prompt + self.length


class SimulatedEngine:
    """Continuous batching, advanced from one change of the batch to the next."""

    def __init__(self, model: EngineModel) -> None:
        self.version = 0
        self.busy_s = 0.0
        """Seconds of prefill and decoding."""
        self.recomputed = 0
        """Tokens that were computed again after a preemption or a cut."""
        self._model = model
        self._time = 0.0
        """The time at which the last simulated decoding step or prefill ends."""
        self._steps = 0
        self._cached = 0
        self._waiting: deque[tuple[Job, Response]] = deque()
        self._running: dict[int, tuple[Job, Response, int]] = {}
        """By order of admission: the key, the response, and the decoding step that finishes it."""
        self._ends: list[tuple[int, int]] = []
        self._admissions = itertools.count()

    def add(self, now: float, key: Job, response: Response) -> None:
        """Queue a request."""
        if response.tokens > self._model.cache_tokens:
            raise ValueError(f"The KV cache cannot hold a response of {response.length} tokens.")
        self._catch_up(now)
        self._waiting.append((key, response))
        self._admit()

    def next_event(self) -> float:
        """Return the time at which a response finishes or the cache fills up."""
        return self._time + self._decode_s(self._steps_to_event()) if self._running else math.inf

    def advance(self) -> list[Job]:
        """Run until `next_event`, and return the keys of the responses that finish then."""
        self._decode(self._steps_to_event())
        finished = []
        while self._ends and self._ends[0][0] <= self._steps:
            _, admission = heapq.heappop(self._ends)
            if admission in self._running:
                finished.append(self._remove(admission)[0])
        while self._cached + len(self._running) > self._model.cache_tokens:
            self._waiting.appendleft(self._remove(next(reversed(self._running))))
        self._admit()
        return finished

    def pause(self, now: float, seconds: float) -> None:
        """Stop for a weight sync. Running responses keep their KV cache."""
        self._catch_up(now)
        self._time += seconds

    def cut(self, now: float) -> None:
        """Drop all unfinished responses. They keep their tokens but lose their KV cache."""
        self._catch_up(now)
        for admission in list(self._running):
            self._remove(admission)
        self._waiting.clear()

    def _catch_up(self, now: float) -> None:
        """Run the decoding steps that end by `now`, stopping short of the next event."""
        if not self._running:
            self._time = max(self._time, now)
        elif now > self._time:
            count = len(self._running)
            growth = self._model.cached_token_s * count
            first = self._model.decode_s(count, self._cached) - growth / 2
            steps = (math.sqrt(first**2 + 2 * growth * (now - self._time)) - first) / growth
            self._decode(max(0, min(int(steps), self._steps_to_event() - 1)))

    def _steps_to_event(self) -> int:
        while self._ends[0][1] not in self._running:
            heapq.heappop(self._ends)
        until_full = (self._model.cache_tokens - self._cached) // len(self._running)
        return min(self._ends[0][0] - self._steps, int(until_full))

    def _decode_s(self, steps: int) -> float:
        count = len(self._running)
        return steps * self._model.decode_s(count, self._cached + count * (steps - 1) / 2)

    def _decode(self, steps: int) -> None:
        self._work(self._decode_s(steps))
        self._steps += steps
        self._cached += steps * len(self._running)

    def _admit(self) -> None:
        while self._waiting and len(self._running) < self._model.max_sequences:
            key, response = self._waiting[0]
            context = response.prompt + response.sampled
            if self._cached + context + len(self._running) + 1 > self._model.cache_tokens:
                return
            self._waiting.popleft()
            if response.first_version is None:
                response.first_version = self.version
            else:
                self.recomputed += context
            admission = next(self._admissions)
            end = self._steps + response.length - response.sampled
            self._running[admission] = (key, response, end)
            heapq.heappush(self._ends, (end, admission))
            self._cached += context
            self._work(self._model.prefill_s(context))

    def _remove(self, admission: int) -> tuple[Job, Response]:
        key, response, end = self._running.pop(admission)
        response.sampled = response.length - (end - self._steps)
        self._cached -= response.prompt + response.sampled
        return key, response

    def _work(self, seconds: float) -> None:
        self._time += seconds
        self.busy_s += seconds
