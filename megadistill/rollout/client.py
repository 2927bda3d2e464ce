"""The trainer's client for the rollout engines: dispatch, result gathering and weight sync."""

import itertools
import os
import queue
import secrets
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Generic, TypeVar

import torch
from pydantic import ValidationError

from megadistill.config.rollout import RolloutConfig
from megadistill.rollout import wire
from megadistill.rollout.connection import Connection, EngineError, EngineTimeoutError
from megadistill.rollout.dealing import (
    Assignments,
    PromptQueue,
    by_load,
    longest_first,
    round_robin,
)
from megadistill.rollout.protocol import Finished
from megadistill.rollout.responses import go_on, not_begun
from megadistill.rollout.store import response_lengths
from megadistill.rundir import RunDir
from megadistill.types import Prompt, Rollout
from megadistill.weight_sync.broadcast import Link, Sent, send

Value = TypeVar("Value")
Cancelled = Callable[[], bool]
"""Returns whether the caller no longer needs the response."""

IDLE_TIMEOUT_S = 300.0
"""Seconds without a heartbeat after which a generating engine counts as hung."""
CONTROL_TIMEOUT_S = 900
"""Timeout for all requests other than generation, including weight sync."""
ERROR_REPORT_WAIT_S = 5.0
"""How long to wait, after the process group breaks, for an engine to report the cause."""
POLL_S = 0.2


@dataclass(slots=True)
class EnginePool:
    """All engines of a run. `rollout.dispatch` decides which engine samples which prompt."""

    engines: tuple[Connection, ...]
    config: RolloutConfig
    lengths: dict[str, int] = field(default_factory=dict)
    """Length in tokens of each prompt's last response, by prompt ID."""
    _link: Link | None = None
    """The weight sync group with the workers of all engines, created by the first `stream`."""

    @classmethod
    def connect(cls, run: RunDir, config: RolloutConfig) -> "EnginePool":
        """Wait until every engine responds, for at most `config.start_timeout_s` seconds.

        Raises `EngineError` if an engine reports that it could not start, and `EngineTimeoutError`
        if one does not come up. Both name the engine and its log.
        """
        start = time.monotonic()
        connections: dict[int, Connection] = {}
        while True:
            missing = [index for index in range(config.engines) if index not in connections]
            for index in missing:
                if (connection := _try_connect(run, index)) is not None:
                    connections[index] = connection
            missing = [index for index in missing if index not in connections]
            if not missing:
                engines = tuple(connections[index] for index in range(config.engines))
                files = run.rollout_files() if config.dealing == "queue" else []
                return cls(engines, config, response_lengths(files))
            if time.monotonic() - start > config.start_timeout_s:
                raise EngineTimeoutError(
                    _startup_timeout_message(run, missing, config.start_timeout_s)
                )
            time.sleep(POLL_S)

    def generate(
        self,
        prompts: Sequence[Prompt | Rollout],
        seeds: Sequence[int],
        *,
        expected_version: int,
        max_tokens: int | None = None,
        finished: Finished | None = None,
        step_size: int | None = None,
    ) -> list[Rollout]:
        """Generate one rollout per prompt, in order. `max_tokens` defaults to the configured limit.

        Raises `EngineError` if an engine fails, has weights other than `expected_version`, or omits
        or repeats a sequence. A failed batch is discarded entirely.
        """
        if len(seeds) != len(prompts):
            raise ValueError(
                f"expected one seed per prompt, found {len(seeds)} seeds for {len(prompts)} prompts"
            )
        limit = self.config.max_tokens if max_tokens is None else max_tokens
        prefixes = [item if isinstance(item, Rollout) else not_begun(item) for item in prompts]
        requests = [
            wire.Request(
                id=index,
                token_ids=[*item.prompt.token_ids, *item.response_ids_R.tolist()],
                seed=seed,
                max_tokens=limit - len(item.response_ids_R),
            )
            for index, (item, seed) in enumerate(zip(prefixes, seeds, strict=True))
        ]
        assignments, backlog = self._dispatch(prompts, requests, step_size or len(prompts))
        gathered: dict[int, Rollout] = {}

        def gather(sequence: wire.Sequence) -> None:
            rollout = gathered[sequence.id] = go_on(prefixes[sequence.id], sequence)
            is_complete = rollout.finish_reason != "cut"
            if is_complete and finished is not None and finished(sequence.id, rollout):
                gathered.update((index, prefixes[index]) for index in backlog.clear())
                self._post_to_all("/more", wire.More(cut=True)).wait()

        Calls(
            [
                partial(self._sample, engine, assigned, backlog, expected_version, gather)
                for engine, assigned in zip(self.engines, assignments, strict=True)
                if assigned
            ]
        ).wait()
        rollouts = [gathered[index] for index in range(len(prompts))]
        self.lengths |= {item.prompt.id: len(item.response_ids_R) for item in rollouts}
        return rollouts

    def _dispatch(
        self, prompts: Sequence[Prompt | Rollout], requests: Sequence[wire.Request], step_size: int
    ) -> tuple[Assignments, PromptQueue]:
        """Return each engine's initial requests, and a queue of the rest for engines with room."""
        if self.config.dealing == "turns":
            return round_robin(requests, len(self.engines)), PromptQueue()
        known_lengths = list(self.lengths.values()) or [1]
        mean_length = sum(known_lengths) / len(known_lengths)
        lengths = [
            self.lengths.get(prompt.id, mean_length)
            if isinstance(prompt, Prompt)
            else max(known_lengths)
            for prompt in prompts
        ]
        order = longest_first(lengths, step_size)
        return by_load(
            [requests[index] for index in order],
            [lengths[index] for index in order],
            len(self.engines),
            self.config.max_num_seqs,
        )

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
        meeting = wire.Meeting(
            host=os.environ["MASTER_ADDR"],
            port=int(os.environ["MASTER_PORT"]),
            key=f"weights/{secrets.token_hex(8)}",
            num_workers=len(self.engines) * self.config.tp,
            timeout_s=self._control_timeout_s,
            mapped=self.config.publish == "ipc",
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
    def _attribute_errors(self, calls: "Calls[wire.Line | None]") -> Iterator[None]:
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

    def sleep(self) -> None:
        """Make every engine release its GPU memory for the trainer."""
        self._post_to_all("/sleep", wire.Empty()).wait()

    def wake(self) -> None:
        """Make every engine reclaim its GPU memory."""
        self._post_to_all("/wake", wire.Empty()).wait()

    @property
    def _control_timeout_s(self) -> float:
        """Timeout of control requests, which take seconds, or minutes for the largest models."""
        return float(min(self.config.timeout_s, CONTROL_TIMEOUT_S))

    def _post_to_all(self, path: str, *bodies: wire.Body) -> "Calls[wire.Line | None]":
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

    def _sample(
        self,
        engine: Connection,
        requests: list[wire.Request],
        backlog: PromptQueue,
        version: int,
        gather: Callable[[wire.Sequence], None],
        cancelled: Cancelled,
    ) -> None:
        """Gather and validate one engine's sequences, refilling it from `backlog` as each ends.

        Raises `EngineError` unless the engine returns every sequence and then a matching `End`.
        """
        sampling = wire.Sampling(
            temperature=self.config.temperature, top_p=self.config.top_p, top_k=self.config.top_k
        )
        body = wire.Generate(
            requests=requests,
            sampling=sampling,
            version=version,
            last=backlog.empty,
            cuttable=self.config.tail == "carry",
        )
        total_s = float(self.config.timeout_s)
        idle_s = min(IDLE_TIMEOUT_S, total_s)
        outstanding = {request.id for request in requests}
        count = len(requests)
        all_dispatched = body.last
        line: wire.Line | None = None
        for line in engine.ask(
            "/generate", body, idle_s=idle_s, total_s=total_s, cancelled=cancelled
        ):
            if not isinstance(line, wire.Sequence):
                break
            _check_sequence(engine, line, outstanding, version)
            outstanding.remove(line.id)
            gather(line)
            if not all_dispatched:
                more = backlog.next()
                list(engine.ask("/more", more, idle_s=idle_s, total_s=total_s))
                outstanding |= {request.id for request in more.requests}
                count += len(more.requests)
                all_dispatched = more.last
        if outstanding:
            raise EngineError(
                f"{engine.name}: the response ended without {len(outstanding)} of {count} "
                f"sequences, e.g. {sorted(outstanding)[:3]}"
            )
        if not isinstance(line, wire.End) or line.count != count:
            raise EngineError(
                f"{engine.name}: the response ended with {line}, expected End(count={count})"
            )


class Calls(Generic[Value]):
    """Concurrent calls, each on its own thread. The first failure cancels the others."""

    def __init__(self, calls: Sequence[Callable[[Cancelled], Value]]) -> None:
        self._finished: queue.Queue[tuple[int, Value | Exception]] = queue.Queue()
        self._cancelled = threading.Event()
        self._values: dict[int, Value] = {}
        self._count = len(calls)
        for index, call in enumerate(calls):
            # Not a thread pool: its threads would block exit while they wait for a hung engine.
            threading.Thread(target=self._run_call, args=(index, call), daemon=True).start()

    def wait(self) -> list[Value]:
        """Return the results in the order of the calls, or raise the first failure."""
        try:
            while len(self._values) < self._count:
                self.look(None)
        finally:
            self._cancelled.set()
        return [self._values[index] for index in range(self._count)]

    def look(self, timeout_s: float | None = 0) -> None:
        """Collect one finished call, raising its error if it failed.

        Waits up to `timeout_s` seconds, or indefinitely if that is None.
        """
        try:
            index, value = self._finished.get(timeout_s != 0, timeout_s)
        except queue.Empty:
            return
        if isinstance(value, Exception):
            raise value
        self._values[index] = value

    def _run_call(self, index: int, call: Callable[[Cancelled], Value]) -> None:
        try:
            self._finished.put((index, call(self._cancelled.is_set)))
        except Exception as error:  # noqa: BLE001 - re-raised in the caller's thread
            self._finished.put((index, error))


def _check_sequence(
    engine: Connection, line: wire.Sequence, expected: set[int], version: int
) -> None:
    if line.id not in expected:
        raise EngineError(f"{engine.name}: sequence {line.id} is a duplicate or was not requested")
    if line.version != version:
        raise EngineError(
            f"{engine.name}: sequence {line.id}: found weights version {line.version}, "
            f"expected {version}"
        )
    is_empty = not line.token_ids and line.finish_reason != "cut"
    if is_empty or len(line.token_ids) != len(line.logprobs):
        raise EngineError(
            f"{engine.name}: sequence {line.id}: found {len(line.token_ids)} tokens and "
            f"{len(line.logprobs)} log-probs, expected the same nonzero number"
        )


def _try_connect(run: RunDir, index: int) -> Connection | None:
    """Connect to an engine, or return None if it is not up yet. Raises if it failed to start."""
    file = run.engine_file(index)
    if not file.exists():
        return None
    hint = _log_hint(run, index)
    try:
        address = wire.EngineAddress.model_validate_json(file.read_bytes())
    except ValidationError as error:
        raise EngineError(
            f"rollout engine {index}: {file} does not hold a valid address: {error}"
        ) from error
    if address.error is not None:
        raise EngineError(
            f"rollout engine {index} on {address.node} could not start: {address.error}{hint}"
        )
    connection = Connection(index=index, address=address, token=run.token(), log_hint=hint)
    connection.health()
    return connection


def _log_hint(run: RunDir, index: int) -> str:
    """Return ` (log: FILE)` with the engine's newest log, for error messages."""
    directory = run.log_file("engine", 0).parent
    logs = sorted(directory.glob(f"engine-{index}.*.log"), key=lambda file: file.stat().st_mtime)
    return f" (log: {logs[-1]})" if logs else f" (no log engine-{index}.*.log in {directory})"


def _startup_timeout_message(run: RunDir, missing: Sequence[int], seconds: float) -> str:
    shown = itertools.islice(missing, 4)
    names = ", ".join(f"rollout engine {index}{_log_hint(run, index)}" for index in shown)
    return (
        f"{len(missing)} engine(s) did not start within {seconds:g} s: {names}. "
        "Check the log, or increase rollout.start_timeout_s."
    )
