"""A batch that is open on several engines, which hold its sequences and announce them by ticket."""

import itertools
import math
import queue
import secrets
import threading
from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field

from megadistill.config.rollout import RolloutConfig
from megadistill.inference.rollout import frames, wire
from megadistill.inference.rollout.pool.connection import (
    Connection,
    EngineError,
    EngineTimeoutError,
)
from megadistill.inference.rollout.pool.dispatch import Dispatcher
from megadistill.inference.rollout.pool.known_lengths import KnownLengths
from megadistill.inference.rollout.pool.notes import note_of
from megadistill.inference.rollout.pool.responses import start_of
from megadistill.inference.rollout.protocol import Order, Quota, Source, Ticket, loaded

IDLE_TIMEOUT_S = 300.0
"""Seconds without a heartbeat after which a generating engine counts as hung."""
HEARTBEATS_PER_S = 16
"""The heartbeats of all engines together are slowed to this rate, to spare rank 0's CPU."""


@dataclass(frozen=True, slots=True, kw_only=True)
class _Change:
    """A `wire.Add` whose requests have not been encoded yet."""

    orders: Mapping[int, Order] = field(default_factory=dict)
    snapshot: bool = False
    cut: bool = False
    last: bool = False


@dataclass(slots=True, eq=False)
class _Channel:
    """One engine's part of the batch."""

    engine: Connection
    changes: queue.SimpleQueue[_Change | None] = field(default_factory=queue.SimpleQueue)
    """What is still to be sent, in order. None ends the sending thread."""
    unfinished: set[int] = field(default_factory=set)
    count: int = 0
    """Number of sequences that it was given."""
    snapshot: Sequence[wire.Header] | None = None
    is_open: bool = False
    has_ended: bool = False


class PoolBatch[Key: Hashable]:
    """Dispatches orders to the engines, and reports a ticket for each as it finishes or is cut.

    Each engine has one thread that reads its announcements and one that sends it changes. If one
    engine fails, the others are cut, and keep what they hold for ranks that are fetching it.
    """

    def __init__(
        self,
        engines: Sequence[Connection],
        config: RolloutConfig,
        session: str,
        lengths: KnownLengths,
        arrived: Callable[[Key, Ticket], None],
    ) -> None:
        """Create an empty batch. `arrived` is called from the reading threads.

        `lengths` holds the length of each prompt's last response, and is kept up to date.
        """
        self._engines = engines
        self._config = config
        self._session = session
        self._name = secrets.token_hex(8)
        self._lengths = lengths
        self._arrived = arrived
        self._failed: Callable[[Exception], None] = lambda _: None
        self._idle_s = min(IDLE_TIMEOUT_S, float(config.timeout_s))
        self._changed = threading.Condition()
        self._ids = itertools.count()
        self._dispatcher: Dispatcher[int] = Dispatcher(len(engines), config.max_num_seqs)
        self._unsent: dict[int, Order] = {}
        self._unfinished: dict[int, tuple[Key, str, str]] = {}
        """The caller's key, the pool and the prompt ID of each sequence, by request ID."""
        self._channels: dict[int, _Channel] = {}
        self._version = 0
        self.is_endless = False
        """Whether `start` has opened the batch."""
        self._is_closed = False
        """Whether the engines have been told that nothing more will come."""
        self._error: Exception | None = None

    def add(self, orders: Mapping[Key, Order]) -> None:
        """Queue one step's orders behind the earlier ones. Request IDs count them from 0."""
        with self._changed:
            new = {next(self._ids): item for item in orders.items()}
            for number, (key, order) in new.items():
                self._unsent[number] = order
                self._unfinished[number] = key, order.pool, order.prompt_id
            by_id = {number: order for number, (_, order) in new.items()}
            lengths = self._expected_lengths(list(by_id.values()))
            self._dispatcher.add(list(by_id), lengths, self._fixed_engines(by_id))
            if self.is_endless:
                self._refill()

    def run(self, version: int, quota: Quota | None = None) -> None:
        """Sample the orders with the weights of `version`, until all have finished or been cut.

        With a `quota`, each engine is cut as soon as it has finished its share, which does not
        depend on timing. An engine that has no share is left idle.
        """
        with self._changed:
            self._version = version
            assigned = self._dispatcher.assign()
            self._is_closed = self._dispatcher.empty
            for index, ids in assigned.items():
                until = None if quota is None else _share_of(quota, ids)
                if until is None or until.num_finished or until.ids:
                    self._open(index, ids, until)
            self._wait(lambda channel: channel.has_ended)

    def start(self, version: int, failed: Callable[[Exception], None]) -> None:
        """Open the batch on every engine until `cut`, across weight syncs.

        `failed` is called with the first error, from any thread.
        """
        with self._changed:
            self._version = version
            self._failed = failed
            self.is_endless = True
            assigned = self._dispatcher.assign()
            for index in range(len(self._engines)):
                self._open(index, assigned.get(index, []), None)
            self._wait(lambda channel: channel.is_open)

    def cut(self) -> None:
        """End the batch. Orders that no engine has received yet get no ticket."""
        with self._changed:
            self._dispatcher.clear()
            self._is_closed = True
            self._send_to_all(_Change(cut=True, last=True))

    def snapshot(self) -> dict[Key, Source]:
        """Return the state of every order that has not arrived, without interrupting any.

        The tickets are for copies, which the caller must release.
        """
        with self._changed:
            names = dict(self._unfinished)
            states = {names[number][0]: order.source for number, order in self._unsent.items()}
            for channel in self._channels.values():
                channel.snapshot = None
            self._send_to_all(_Change(snapshot=True))
            self._wait(lambda channel: channel.snapshot is not None, self._config.timeout_s)
            for index, channel in self._channels.items():
                for header in channel.snapshot or ():
                    key, pool, prompt_id = names[header.id]
                    states[key] = Ticket.held(index, header, pool=pool, prompt_id=prompt_id)
            return states

    def busiest(self, keys: Sequence[Key]) -> str:
        """Return the name of the engine that is still sampling most of `keys`."""
        wanted = set(keys)

        def count(channel: _Channel) -> tuple[int, int]:
            ids = channel.unfinished
            return sum(self._unfinished[number][0] in wanted for number in ids), len(ids)

        with self._changed:
            return max(self._channels.values(), key=count).engine.name

    def _expected_lengths(self, orders: Sequence[Order]) -> list[float]:
        if self._config.dispatch == "round_robin":
            return [0] * len(orders)
        mean, longest = self._lengths.mean_and_max()
        return [
            self._lengths.get(order.prompt_id, mean)
            if not isinstance(order.source, Ticket)
            else longest
            for order in orders
        ]

    def _fixed_engines(self, orders: Mapping[int, Order]) -> dict[int, int]:
        """Return the engine of each order that does not go through the queue."""
        engines = {}
        for number, order in orders.items():
            if isinstance(order.source, Ticket):
                engines[number] = order.source.engine
            elif self._config.dispatch == "round_robin":
                turn = number if order.turn is None else order.turn
                engines[number] = turn % len(self._engines)
        return engines

    def _refill(self) -> None:
        """Send waiting orders to the engines that have room."""
        if self._is_closed:
            return
        assigned = self._dispatcher.assign()
        self._is_closed = self._dispatcher.empty and not self.is_endless
        for index in self._channels if self._is_closed else assigned:
            channel = self._channels[index]
            orders = self._hand_over(channel, assigned.get(index, []))
            channel.changes.put(_Change(orders=orders, last=self._is_closed))

    def _hand_over(self, channel: _Channel, ids: Sequence[int]) -> dict[int, Order]:
        channel.unfinished.update(ids)
        channel.count += len(ids)
        return {number: self._unsent.pop(number) for number in ids}

    def _send_to_all(self, change: _Change) -> None:
        for channel in self._channels.values():
            channel.changes.put(change)

    def _wait(self, is_done: Callable[[_Channel], bool], timeout_s: float | None = None) -> None:
        """Wait until every engine `is_done`, or raise the first error."""
        channels = self._channels.values()
        self._changed.wait_for(lambda: self._error or all(map(is_done, channels)), timeout_s)
        if self._error is not None:
            raise self._error
        for channel in itertools.filterfalse(is_done, channels):
            raise EngineTimeoutError(f"{channel.engine.name}: no response for {timeout_s} s")

    def _open(self, index: int, ids: Sequence[int], until: wire.Until | None) -> None:
        channel = self._channels[index] = _Channel(self._engines[index])
        first = _Change(orders=self._hand_over(channel, ids), last=self._is_closed)
        channel.changes.put(first)
        # Encoded here, one engine at a time, so that the requests are not all in memory at once.
        frame = frames.encode(self._opening(channel, until))
        total_s = math.inf if self.is_endless else float(self._config.timeout_s)
        lines = channel.engine.ask("/open", frame, idle_s=self._idle_s, total_s=total_s)
        self._in_background(lambda: self._read(index, lines))

    def _in_background(self, work: Callable[[], None]) -> None:
        def run() -> None:
            try:
                work()
            except Exception as error:  # noqa: BLE001 - re-raised in the caller's thread
                with self._changed:
                    if self._error is not None:
                        return
                    self._error = error
                    self.cut()
                    self._changed.notify_all()
                self._failed(error)

        # Not a thread pool: its threads would block exit while they wait for a hung engine.
        threading.Thread(target=run, daemon=True).start()

    def _read(self, index: int, lines: Iterator[wire.Line]) -> None:
        """Open the batch on one engine, and handle its announcements until `End`."""
        channel = self._channels[index]
        engine = channel.engine
        line: wire.Line | None = None
        try:
            for line in lines:
                if isinstance(line, wire.Header):
                    self._arrived(*self._accept(index, line))
                elif isinstance(line, wire.Paused):
                    channel.changes.put(_Change(cut=True, last=True))
                elif isinstance(line, wire.Opened | wire.Snapshot):
                    self._note(channel, line)
                else:
                    break
        finally:
            channel.changes.put(None)
        with self._changed:
            _check_end(channel, line)
            if not self._is_closed:
                raise EngineError(f"{engine.name}: the batch ended while it was still open")
            channel.has_ended = True
            self._changed.notify_all()

    def _opening(self, channel: _Channel, until: wire.Until | None) -> wire.Open:
        config = self._config
        first = channel.changes.get()
        assert first is not None
        heartbeat_s = min(len(self._engines) / HEARTBEATS_PER_S, self._idle_s / 4)
        return wire.Open(
            session=self._session,
            batch=self._name,
            requests=self._requests(first.orders),
            sampling=wire.Sampling(
                temperature=config.temperature, top_p=config.top_p, top_k=config.top_k
            ),
            version=self._version,
            until=until,
            last=first.last,
            cuttable=config.tail == "carry",
            heartbeat_s=max(heartbeat_s, min(wire.HEARTBEAT_S, self._idle_s / 4)),
            repeatable=config.dispatch == "round_robin",
        )

    def _note(self, channel: _Channel, line: wire.Opened | wire.Snapshot) -> None:
        with self._changed:
            if isinstance(line, wire.Snapshot):
                channel.snapshot = line.headers
            else:
                channel.is_open = True
                self._in_background(lambda: self._send(channel))
            self._changed.notify_all()

    def _accept(self, index: int, header: wire.Header) -> tuple[Key, Ticket]:
        """Validate an announcement, and give its place on the engine to the next order."""
        channel = self._channels[index]
        where = f"sequence {header.id}"
        with self._changed:
            if header.id not in channel.unfinished:
                raise EngineError(
                    f"{channel.engine.name}: {where} is a duplicate or was not requested"
                )
            is_newer = header.version > self._version
            if header.version != self._version and not (is_newer and self.is_endless):
                raise EngineError(
                    f"{channel.engine.name}: {where}: found weights version {header.version}, "
                    f"expected {self._version}"
                )
            channel.unfinished.remove(header.id)
            key, pool, prompt_id = self._unfinished.pop(header.id)
            self._lengths[prompt_id] = header.num_response_tokens
            self._dispatcher.finish(header.id)
            self._refill()
        return key, Ticket.held(index, header, pool=pool, prompt_id=prompt_id)

    def _send(self, channel: _Channel) -> None:
        while (change := channel.changes.get()) is not None and not channel.has_ended:
            body = wire.Add(
                batch=self._name,
                requests=self._requests(change.orders),
                snapshot=change.snapshot,
                cut=change.cut,
                last=change.last,
            )
            del change  # Its prompts would otherwise stay in memory until the next change.
            timeout_s = float(self._config.timeout_s)
            list(channel.engine.ask("/add", body, idle_s=self._idle_s, total_s=timeout_s))

    def _requests(self, orders: Mapping[int, Order]) -> list[wire.Start | wire.Resume]:
        return [self._request(number, order) for number, order in orders.items()]

    def _request(self, number: int, order: Order) -> wire.Start | wire.Resume:
        limit = self._config.max_tokens if order.max_tokens is None else order.max_tokens
        source = loaded(order.source)
        if isinstance(source, Ticket):
            return wire.Resume(id=number, key=source.key, seed=order.seed, max_tokens=limit)
        return start_of(
            source,
            request_id=number,
            seed=order.seed,
            max_tokens=limit,
            note=note_of(source),
            episode=order.episode,
        )


def _share_of(quota: Quota, ids: Sequence[int]) -> wire.Until:
    """Return the part of `quota` that falls to the engine with `ids`, rounded up."""
    among = [number for number in ids if number in quota.among]
    return wire.Until(
        num_finished=math.ceil(quota.count * len(among) / max(len(quota.among), 1)),
        among=among,
        ids=[number for number in ids if number in quota.required],
    )


def _check_end(channel: _Channel, line: wire.Line | None) -> None:
    name = channel.engine.name
    if channel.unfinished:
        raise EngineError(
            f"{name}: the response ended without {len(channel.unfinished)} of {channel.count} "
            f"sequences, e.g. {sorted(channel.unfinished)[:3]}"
        )
    if not isinstance(line, wire.End) or line.count != channel.count:
        raise EngineError(
            f"{name}: the response ended with {line}, expected End(count={channel.count})"
        )
