"""Open batches on top of an engine that only has `generate`, the interface of version 0.2."""

import queue
from collections.abc import Callable, Iterator
from typing import Protocol

from megadistill.rollout import wire
from megadistill.rollout.pool.responses import decode_routing
from megadistill.rollout.server.batches import Decode, Decoded
from megadistill.types import Int32Array

Lines = Iterator[wire.Sequence | wire.Alive | wire.End]


class Generates(Protocol):
    """An engine that samples one batch at a time and returns only whole sequences."""

    version: int

    def generate(
        self, body: wire.Generate, cancelled: Callable[[], bool], more: queue.SimpleQueue[wire.More]
    ) -> Lines: ...


class GenerateDecoder:
    """A `Decoder` that passes its waiting requests to one `generate` call after another.

    It never sees unfinished tokens, so a sequence that is cut starts over when it is continued.
    """

    def __init__(self, engine: Generates) -> None:
        self._engine = engine
        self._waiting: dict[str, Decode] = {}
        self._running: dict[int, str] = {}
        """The name of each request of the current call, by its ID in that call."""
        self._lines: Lines = iter(())

    @property
    def version(self) -> int:
        return self._engine.version

    def check(self, request_id: int, token_ids_N: Int32Array) -> None:
        """Accept the request. `generate` validates it later."""

    def add(self, request: Decode) -> None:
        self._waiting[request.name] = request

    def abort(self, names: list[str]) -> None:
        aborted = set(names)
        self._waiting = {name: one for name, one in self._waiting.items() if name not in aborted}
        self._running = {key: name for key, name in self._running.items() if name not in aborted}
        if not self._running:
            self.settle()

    def step(self) -> list[Decoded]:
        if not self._running:
            self.settle()
            self._start_call()
        line = next(self._lines, None)
        if line is None:
            raise wire.RequestError(f"the engine omitted {len(self._running)} sequences")
        return self._reports(line)

    def settle(self) -> list[Decoded]:
        """Run the current call to its end."""
        return [report for line in self._lines for report in self._reports(line)]

    def _start_call(self) -> None:
        """Start the waiting requests that have the sampling parameters of the oldest one."""
        sampling = next(iter(self._waiting.values())).sampling
        names = [name for name, one in self._waiting.items() if one.sampling == sampling]
        self._running = dict(enumerate(names))
        requests = [
            wire.Request(
                id=key, token_ids=one.token_ids_N.tolist(), seed=one.seed, max_tokens=one.max_tokens
            )
            for key, one in enumerate(map(self._waiting.pop, names))
        ]
        body = wire.Generate(requests=requests, sampling=sampling, version=self.version)
        self._lines = self._engine.generate(body, lambda: not self._running, queue.SimpleQueue())

    def _reports(self, line: wire.Sequence | wire.Alive | wire.End) -> list[Decoded]:
        if not isinstance(line, wire.Sequence) or line.id not in self._running:
            return []
        report = Decoded(
            line.token_ids,
            line.logprobs,
            name=self._running.pop(line.id),
            finish_reason=line.finish_reason,
            routing_NLE=decode_routing(line.routing),
        )
        return [report]
