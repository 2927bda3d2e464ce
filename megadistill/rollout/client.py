"""The training loop's side of all engines: deal prompts, gather rollouts, publish weights."""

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
from megadistill.rollout.dealing import Hands, PromptQueue, by_load, in_turns, longest_first
from megadistill.rollout.protocol import Finished
from megadistill.rollout.responses import go_on, not_begun
from megadistill.rollout.store import response_lengths
from megadistill.rundir import RunDir
from megadistill.types import Prompt, Rollout
from megadistill.weight_sync.broadcast import Link, Sent, send

Value = TypeVar("Value")
Cancelled = Callable[[], bool]
"""Whether the answer is not wanted any more."""

IDLE_TIMEOUT_S = 300.0
"""Seconds without any sign of life after which a generating engine counts as hung."""
CONTROL_TIMEOUT_S = 900
"""Of everything else that engines are asked to do, new weights included."""
CULPRIT_S = 5.0
"""How long to wait, once the group is broken, for word of who broke it."""
POLL_S = 0.2


@dataclass(slots=True)
class EnginePool:
    """All engines of a run; `config.dealing` says which samples what."""

    engines: tuple[Connection, ...]
    config: RolloutConfig
    lengths: dict[str, int] = field(default_factory=dict)
    """Prompt id -> tokens of its last response."""
    _link: Link | None = None
    """To the workers of all engines, since the first `stream`."""

    @classmethod
    def connect(cls, run: RunDir, config: RolloutConfig) -> "EnginePool":
        """Wait until every engine answers, at most `config.start_timeout_s` seconds.

        Raises `EngineError` when an engine reports that it could not start, `EngineTimeoutError`
        when one does not come up; both name the engine and its log.
        """
        begun = time.monotonic()
        found: dict[int, Connection] = {}
        while True:
            missing = [index for index in range(config.engines) if index not in found]
            for index in missing:
                if (connection := _try_connect(run, index)) is not None:
                    found[index] = connection
            missing = [index for index in missing if index not in found]
            if not missing:
                engines = tuple(found[index] for index in range(config.engines))
                files = run.rollout_files() if config.dealing == "queue" else []
                return cls(engines, config, response_lengths(files))
            if time.monotonic() - begun > config.start_timeout_s:
                raise EngineTimeoutError(_not_up(run, missing, config.start_timeout_s))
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
        """One rollout for each prompt, in order; `max_tokens` defaults to the configured cap.

        Raises `EngineError` when an engine fails, holds other weights than `expected_version`,
        or leaves out or repeats a sequence; nothing is kept of a batch that failed.
        """
        if len(seeds) != len(prompts):
            raise ValueError(f"found {len(seeds)} seeds for {len(prompts)} prompts, expected equal")
        limit = self.config.max_tokens if max_tokens is None else max_tokens
        begun = [one if isinstance(one, Rollout) else not_begun(one) for one in prompts]
        requests = [
            wire.Request(
                id=index,
                token_ids=[*one.prompt.token_ids, *one.response_ids_R.tolist()],
                seed=seed,
                max_tokens=limit - len(one.response_ids_R),
            )
            for index, (one, seed) in enumerate(zip(begun, seeds, strict=True))
        ]
        hands, rest = self._deal(prompts, requests, step_size or len(prompts))
        gathered: dict[int, Rollout] = {}

        def gather(sequence: wire.Sequence) -> None:
            rollout = gathered[sequence.id] = go_on(begun[sequence.id], sequence)
            is_whole = rollout.finish_reason != "cut"
            if is_whole and finished is not None and finished(sequence.id, rollout):
                gathered.update((index, begun[index]) for index in rest.clear())
                self._ask_all("/more", wire.More(cut=True)).wait()

        Calls(
            [
                partial(self._sample, engine, hand, rest, expected_version, gather)
                for engine, hand in zip(self.engines, hands, strict=True)
                if hand
            ]
        ).wait()
        rollouts = [gathered[index] for index in range(len(prompts))]
        self.lengths |= {one.prompt.id: len(one.response_ids_R) for one in rollouts}
        return rollouts

    def _deal(
        self, prompts: Sequence[Prompt | Rollout], requests: Sequence[wire.Request], step_size: int
    ) -> tuple[Hands, PromptQueue]:
        """What each engine begins with, and what is left for whoever has room."""
        if self.config.dealing == "turns":
            return in_turns(requests, len(self.engines)), PromptQueue()
        known = list(self.lengths.values()) or [1]
        usual = sum(known) / len(known)
        lengths = [
            self.lengths.get(one.id, usual) if isinstance(one, Prompt) else max(known)
            for one in prompts
        ]
        order = longest_first(lengths, step_size)
        return by_load(
            [requests[index] for index in order],
            [lengths[index] for index in order],
            len(self.engines),
            self.config.max_num_seqs,
        )

    def publish(self, version: int, files: Sequence[Path], checksum: str) -> None:
        """Load `files` into every engine; raises `EngineError` unless each echoes the checksum."""
        body = wire.Weights(version=version, files=[str(file) for file in files], checksum=checksum)
        self._check_loaded(self._ask_all("/weights", body).wait(), version, checksum)

    def stream(self, version: int, tensors: Iterable[tuple[str, torch.Tensor]]) -> Sent:
        """Send `tensors`, one by one, to every engine; each must echo version and checksum.

        Raises `EngineError`, which names the engine that failed, fell silent or has other weights.
        """
        rest = iter(tensors)
        first = next(rest)
        if self._link is None:
            self._link = self._meet(first[1].device)
        answers = self._ask_all("/stream", wire.Stream(version=version))
        with self._naming_culprit(answers):
            sent = send(self._link, itertools.chain([first], rest), answers.look)
        self._check_loaded(answers.wait(), version, sent.checksum)
        return sent

    def _meet(self, device: torch.device) -> Link:
        """Make a group of this process and all engines' workers, at the store of the trainers."""
        meeting = wire.Meeting(
            host=os.environ["MASTER_ADDR"],
            port=int(os.environ["MASTER_PORT"]),
            key=f"weights/{secrets.token_hex(8)}",
            num_workers=len(self.engines) * self.config.tp,
            timeout_s=self._control_s,
            mapped=self.config.publish == "ipc",
            own_host=os.environ.get("MEGADISTILL_HOST", "127.0.0.1"),
        )
        bodies = []
        for number, engine in enumerate(self.engines):
            own = {"own_host": engine.address.host, "first_worker": number * self.config.tp}
            bodies.append(meeting.model_copy(update=own))
        answers = self._ask_all("/meet", *bodies)
        with self._naming_culprit(answers):
            link = Link(meeting, 0, device)
        answers.wait()
        return link

    @contextmanager
    def _naming_culprit(self, answers: "Calls[wire.Line | None]") -> Iterator[None]:
        """An error of the group does not say who broke it; that engine's connection does."""
        try:
            yield
        except RuntimeError as error:
            if not isinstance(error, EngineError):
                for _ in self.engines:
                    answers.look(CULPRIT_S)
            raise

    def _check_loaded(self, lines: Sequence[wire.Line | None], version: int, checksum: str) -> None:
        for engine, line in zip(self.engines, lines, strict=True):
            if not isinstance(line, wire.Loaded):
                raise EngineError(f"{engine.name}: found {line} for new weights, expected Loaded")
            if (line.version, line.checksum) != (version, checksum):
                raise EngineError(
                    f"{engine.name}: found weights version {line.version} with checksum "
                    f"{line.checksum}, expected {version} with {checksum}"
                )

    def sleep(self) -> None:
        """Let every engine give its GPU memory to the trainer."""
        self._ask_all("/sleep", wire.Empty()).wait()

    def wake(self) -> None:
        """Let every engine take its GPU memory back."""
        self._ask_all("/wake", wire.Empty()).wait()

    @property
    def _control_s(self) -> float:
        """For everything but sampling: seconds as a rule, minutes for the largest models."""
        return float(min(self.config.timeout_s, CONTROL_TIMEOUT_S))

    def _ask_all(self, path: str, *bodies: wire.Body) -> "Calls[wire.Line | None]":
        """The one line each engine answers, from all in parallel; one body, or one for each."""
        timeout = self._control_s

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
        rest: PromptQueue,
        version: int,
        gather: Callable[[wire.Sequence], None],
        cancelled: Cancelled,
    ) -> None:
        """Gather the sequences of one engine, each checked as it comes, which gets another request for
        it while there is `rest`; raises `EngineError` unless it sends them all and says so."""
        sampling = wire.Sampling(
            temperature=self.config.temperature, top_p=self.config.top_p, top_k=self.config.top_k
        )
        body = wire.Generate(
            requests=requests,
            sampling=sampling,
            version=version,
            last=rest.empty,
            cuttable=self.config.tail == "carry",
        )
        total_s = float(self.config.timeout_s)
        idle_s = min(IDLE_TIMEOUT_S, total_s)
        expected, count, has_all = {request.id for request in requests}, len(requests), body.last
        last: wire.Line | None = None
        for last in engine.ask(
            "/generate", body, idle_s=idle_s, total_s=total_s, cancelled=cancelled
        ):
            if not isinstance(last, wire.Sequence):
                break
            _check(engine, last, expected, version)
            expected.remove(last.id)
            gather(last)
            if not has_all:
                more = rest.next()
                list(engine.ask("/more", more, idle_s=idle_s, total_s=total_s))
                expected |= {request.id for request in more.requests}
                count, has_all = count + len(more.requests), more.last
        if expected:
            raise EngineError(
                f"{engine.name}: the answer ended without {len(expected)} of {count} "
                f"sequences, e.g. {sorted(expected)[:3]}"
            )
        if not isinstance(last, wire.End) or last.count != count:
            raise EngineError(
                f"{engine.name}: the answer ended with {last}, expected End(count={count})"
            )


class Calls(Generic[Value]):
    """Calls under way, each on a thread of its own; the first failure cancels the others."""

    def __init__(self, calls: Sequence[Callable[[Cancelled], Value]]) -> None:
        self._finished: queue.Queue[tuple[int, Value | Exception]] = queue.Queue()
        self._cancelled = threading.Event()
        self._values: dict[int, Value] = {}
        self._count = len(calls)
        for index, call in enumerate(calls):
            # No pool: a process would not end while one of its threads waits for an engine that hangs.
            threading.Thread(target=self._make, args=(index, call), daemon=True).start()

    def wait(self) -> list[Value]:
        """What the calls return, in their order; raises the first failure."""
        try:
            while len(self._values) < self._count:
                self.look(None)
        finally:
            self._cancelled.set()
        return [self._values[index] for index in range(self._count)]

    def look(self, timeout_s: float | None = 0) -> None:
        """Raise a failure that there is, or comes within the time (None: for ever)."""
        try:
            index, value = self._finished.get(timeout_s != 0, timeout_s)
        except queue.Empty:
            return
        if isinstance(value, Exception):
            raise value
        self._values[index] = value

    def _make(self, index: int, call: Callable[[Cancelled], Value]) -> None:
        try:
            self._finished.put((index, call(self._cancelled.is_set)))
        except Exception as error:  # noqa: BLE001 - raised again by the caller's thread
            self._finished.put((index, error))


def _check(engine: Connection, line: wire.Sequence, expected: set[int], version: int) -> None:
    if line.id not in expected:
        raise EngineError(f"{engine.name}: sequence {line.id} came twice or was never asked for")
    if line.version != version:
        raise EngineError(
            f"{engine.name}: sequence {line.id}: found weights version {line.version}, "
            f"expected {version}"
        )
    is_empty = not line.token_ids and line.finish_reason != "cut"
    if is_empty or len(line.token_ids) != len(line.logprobs):
        raise EngineError(
            f"{engine.name}: sequence {line.id}: found {len(line.token_ids)} tokens and "
            f"{len(line.logprobs)} log-probabilities, expected equal and at least one"
        )


def _try_connect(run: RunDir, index: int) -> Connection | None:
    """A connection to an engine that is up; None while it is not. Raises if it never will be."""
    file = run.engine_file(index)
    if not file.exists():
        return None
    hint = _log_hint(run, index)
    try:
        address = wire.EngineAddress.model_validate_json(file.read_bytes())
    except ValidationError as error:
        raise EngineError(f"rollout engine {index}: {file} is not an address: {error}") from error
    if address.error is not None:
        raise EngineError(
            f"rollout engine {index} on {address.node} could not start: {address.error}{hint}"
        )
    connection = Connection(index=index, address=address, token=run.token(), log_hint=hint)
    connection.health()
    return connection


def _log_hint(run: RunDir, index: int) -> str:
    """` (log: FILE)`, the newest log of that engine."""
    directory = run.log_file("engine", 0).parent
    logs = sorted(directory.glob(f"engine-{index}.*.log"), key=lambda file: file.stat().st_mtime)
    return f" (log: {logs[-1]})" if logs else f" (no log engine-{index}.*.log in {directory})"


def _not_up(run: RunDir, missing: Sequence[int], seconds: float) -> str:
    shown = itertools.islice(missing, 4)
    names = ", ".join(f"rollout engine {index}{_log_hint(run, index)}" for index in shown)
    return (
        f"{len(missing)} engine(s) did not come up in {seconds:g} s: {names}; "
        "see the log, or raise rollout.start_timeout_s"
    )
