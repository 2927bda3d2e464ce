"""The trainer's client for the rollout engines: dispatch, result gathering and weight sync."""

import copy
import itertools
import os
import secrets
import socket
import time
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Self

import torch

from megadistill.config import RunConfig
from megadistill.config.rollout import RolloutConfig
from megadistill.inference.rollout import wire
from megadistill.inference.rollout.addresses import find_engine, log_hint
from megadistill.inference.rollout.pool.calls import Calls, Cancelled
from megadistill.inference.rollout.pool.connection import (
    Connection,
    EngineError,
    EngineTimeoutError,
)
from megadistill.inference.rollout.pool.fetcher import Fetcher
from megadistill.inference.rollout.pool.known_lengths import KnownLengths
from megadistill.inference.rollout.pool.pool_batch import PoolBatch
from megadistill.inference.rollout.protocol import Order, Quota, Ticket
from megadistill.inference.rollout.store import response_lengths
from megadistill.inference.weight_sync.broadcast import Link, Sent, send
from megadistill.launch.rundir import RunDir
from megadistill.types import Prompt, Rollout

CONTROL_TIMEOUT_S = 900
"""Timeout for all requests other than generation, including weight sync."""
ERROR_REPORT_WAIT_S = 5.0
"""How long to wait, after the process group breaks, for an engine to report the cause."""
POLL_S = 0.2
LENGTH_STEPS = 256
"""The number of latest steps whose response lengths a resumed run reads from the rollout log."""


@dataclass(slots=True)
class EnginePool:
    """All engines of a run. `rollout.dispatch` decides which engine samples which prompt."""

    engines: tuple[Connection, ...]
    config: RolloutConfig
    lengths: KnownLengths = field(default_factory=KnownLengths)
    """Length in tokens of each prompt's last response, by prompt ID."""
    _link: Link | None = None
    """The weight sync group with the workers of all engines, created by the first `stream`."""
    session: str = field(default_factory=lambda: secrets.token_hex(8))
    """This client's name on the engines, which drop what they hold for any other."""

    @classmethod
    def connect(cls, run: RunDir, config: RolloutConfig) -> EnginePool:
        """Wait until every engine responds, for at most `config.start_timeout_s` seconds.

        Raises `EngineError` if an engine reports that it could not start, and `EngineTimeoutError`
        if one does not come up. Both name the engine and its log.
        """
        start = time.monotonic()
        connections: dict[int, Connection] = {}
        while True:
            missing = [index for index in range(config.engines) if index not in connections]
            for index in missing:
                if (connection := find_engine(run, index)) is not None:
                    connection.health()
                    connections[index] = connection
            missing = [index for index in missing if index not in connections]
            if not missing:
                engines = tuple(connections[index] for index in range(config.engines))
                files = run.rollout_files()[-LENGTH_STEPS:] if config.dispatch == "queue" else []
                return cls(engines, config, KnownLengths(response_lengths(files)))
            if time.monotonic() - start > config.start_timeout_s:
                raise EngineTimeoutError(
                    _startup_timeout_message(run, missing, config.start_timeout_s)
                )
            time.sleep(POLL_S)

    def with_settings(self, **settings: object) -> Self:
        """Return a client of the same engines and session with some `rollout` settings changed."""
        pool = copy.copy(self)
        pool.config = self.config.model_copy(update=settings)
        return pool

    def generate(
        self,
        prompts: Sequence[Prompt],
        seeds: Sequence[int],
        *,
        expected_version: int,
        max_tokens: int | None = None,
    ) -> list[Rollout]:
        """Generate one rollout per prompt, in order. `max_tokens` defaults to the configured limit.

        Raises `EngineError` if an engine fails, has weights other than `expected_version`, or omits
        or repeats a sequence. A failed batch is discarded entirely.
        """
        if len(seeds) != len(prompts):
            raise ValueError(
                f"expected one seed per prompt, found {len(seeds)} seeds for {len(prompts)} prompts"
            )
        pairs = zip(prompts, seeds, strict=True)
        orders = [Order(source=prompt, seed=seed, max_tokens=max_tokens) for prompt, seed in pairs]
        tickets = self.sample(orders, expected_version, lambda *_: False)
        return self.fetcher.fetch([tickets[index] for index in range(len(orders))])

    def sample(
        self,
        orders: Sequence[Order],
        version: int,
        finished: Callable[[int, Ticket], bool],
        *,
        step_size: int | None = None,
        quota: Quota | None = None,
    ) -> dict[int, Ticket]:
        """Sample like `generate`, but leave the sequences on the engines and return tickets.

        `finished` is called, from any thread, as soon as each response is complete. The batch is
        cut once `quota` is met or, without one, once `finished` returns true. Orders that had not
        begun by then have no ticket. If the orders cover several steps of `step_size` orders each,
        earlier steps are sampled first.
        """
        tickets: dict[int, Ticket] = {}
        is_cut = False

        def arrived(index: int, ticket: Ticket) -> None:
            nonlocal is_cut
            tickets[index] = ticket
            is_enough = ticket.finish_reason != "cut" and finished(index, ticket)
            if is_enough and quota is None and not is_cut:
                is_cut = True
                batch.cut()

        batch = self.batch(arrived, has_episodes=any(order.episode for order in orders))
        size = step_size or max(len(orders), 1)
        for start in range(0, len(orders), size):
            batch.add(dict(enumerate(orders[start : start + size], start)))
        batch.run(version, quota)
        return tickets

    def batch[Key: Hashable](
        self, arrived: Callable[[Key, Ticket], None], *, has_episodes: bool = False
    ) -> PoolBatch[Key]:
        """Create an empty batch that reports each ticket to `arrived`."""
        room = self.config.max_num_seqs * (wire.EPISODES_PER_SLOT if has_episodes else 1)
        config = self.config.model_copy(update={"max_num_seqs": room})
        return PoolBatch(self.engines, config, self.session, self.lengths, arrived)

    @property
    def fetcher(self) -> Fetcher:
        """A client for the sequences that these engines hold."""
        config = self.config.model_copy(update={"engines": len(self.engines)})
        return Fetcher(self.engines.__getitem__, config)

    def publish(self, version: int, files: Sequence[Path], checksum: str) -> None:
        """Load `files` into every engine. Raises `EngineError` unless all confirm the checksum."""
        body = wire.Weights(version=version, files=[str(file) for file in files], checksum=checksum)
        self._check_loaded(self._post_to_all("/weights", body).wait(), version, checksum)

    def stream(self, version: int, tensors: Iterable[tuple[str, torch.Tensor]]) -> Sent:
        """Stream `tensors` to every engine, and check that all confirm the version and checksum.

        Raises `EngineError`, naming the engine that failed, timed out or has different weights.
        """
        remaining = iter(tensors)
        first = next(remaining)
        if self._link is None:
            self._link = self._create_link(first[1].device)
        calls = self._post_to_all("/stream", wire.Stream(version=version))
        with self._attribute_errors(calls):
            sent = send(self._link, itertools.chain([first], remaining), calls.look)
        self._check_loaded(calls.wait(), version, sent.checksum)
        return sent

    def _create_link(self, device: torch.device) -> Link:
        """Create a process group of this rank and all engine workers, via the trainers' store."""
        # Colocated engines fill a node from its first GPU, which this rank also has.
        is_beside = self.engines[0].address.node == socket.gethostname()
        is_colocated = device.type == "cuda" and self.config.placement == "colocated"
        meeting = wire.Meeting(
            host=os.environ["MASTER_ADDR"],
            port=int(os.environ["MASTER_PORT"]),
            key=f"weights/{secrets.token_hex(8)}",
            num_workers=len(self.engines) * self.config.tp,
            timeout_s=self._control_timeout_s,
            mapped=self.config.weight_sync == "ipc",
            shares_gpu=is_colocated and is_beside,
            own_host=os.environ.get("MEGADISTILL_HOST", "127.0.0.1"),
        )
        bodies = []
        for index, engine in enumerate(self.engines):
            engine_fields = {
                "own_host": engine.address.host,
                "first_worker": index * self.config.tp,
            }
            bodies.append(meeting.model_copy(update=engine_fields))
        calls = self._post_to_all("/meet", *bodies)
        with self._attribute_errors(calls):
            link = Link(meeting, 0, device)
        calls.wait()
        return link

    @contextmanager
    def _attribute_errors(self, calls: Calls[wire.Line | None]) -> Iterator[None]:
        """Replace a process group error with the error of the engine that caused it, if any.

        Only the engine's HTTP connection shows which engine failed.
        """
        try:
            yield
        except RuntimeError as error:
            if not isinstance(error, EngineError):
                for _ in self.engines:
                    calls.look(ERROR_REPORT_WAIT_S)
            raise

    def _check_loaded(self, lines: Sequence[wire.Line | None], version: int, checksum: str) -> None:
        for engine, line in zip(self.engines, lines, strict=True):
            if not isinstance(line, wire.Loaded):
                raise EngineError(
                    f"{engine.name}: responded to a weight sync with {line}, expected Loaded"
                )
            if (line.version, line.checksum) != (version, checksum):
                raise EngineError(
                    f"{engine.name}: found weights version {line.version} with checksum "
                    f"{line.checksum}, expected {version} with {checksum}"
                )

    def sleep(self, weights: wire.SleepingWeights = "offload") -> None:
        """Make every engine release its GPU memory for the trainer."""
        self._post_to_all("/sleep", wire.Sleep(weights=weights)).wait()

    def wake(self) -> None:
        """Make every engine reclaim its GPU memory."""
        self._post_to_all("/wake", wire.Empty()).wait()

    @property
    def _control_timeout_s(self) -> float:
        """Timeout of control requests, which take seconds, or minutes for the largest models."""
        return float(min(self.config.timeout_s, CONTROL_TIMEOUT_S))

    def _post_to_all(self, path: str, *bodies: wire.Body) -> Calls[wire.Line | None]:
        """Send a request with a one-line response to all engines in parallel.

        Pass one body for all engines, or one body per engine.
        """
        timeout = self._control_timeout_s

        def ask(engine: Connection, body: wire.Body, cancelled: Cancelled) -> wire.Line | None:
            answer = engine.ask(path, body, idle_s=timeout, total_s=timeout, cancelled=cancelled)
            lines = list(answer)
            return lines[0] if len(lines) == 1 else None

        bodies = bodies if len(bodies) > 1 else bodies * len(self.engines)
        pairs = zip(self.engines, bodies, strict=True)
        return Calls([partial(ask, engine, body) for engine, body in pairs])


def pool_config(config: RunConfig) -> RolloutConfig:
    """Return the settings with which a run's `EnginePool` dispatches prompts.

    In fp32 on a CPU, a queue is deterministic, because results do not depend on the batch. In long
    sequences they do depend on prefix cache hits, so such a run with environments uses round robin.
    """
    assert config.rollout is not None, "engines need config.rollout"
    is_batch_invariant = (
        not config.on_gpu and (config.student.precision or config.precision) == "fp32"
    )
    if is_batch_invariant and config.algorithm.environments:
        return config.rollout.model_copy(update={"dispatch": "round_robin"})
    return config.rollout


def _startup_timeout_message(run: RunDir, missing: Sequence[int], seconds: float) -> str:
    shown = itertools.islice(missing, 4)
    names = ", ".join(f"rollout engine {index}{log_hint(run, index)}" for index in shown)
    return (
        f"{len(missing)} engine(s) did not start within {seconds:g} s: {names}. "
        "Check the log, or increase rollout.start_timeout_s."
    )
