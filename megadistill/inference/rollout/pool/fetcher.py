"""The data path from the engines to a replica: tickets in, rollouts out."""

from collections.abc import Callable, Iterable, Sequence
from functools import cache, partial
from typing import Self

from megadistill.config.rollout import RolloutConfig
from megadistill.inference.rollout import wire
from megadistill.inference.rollout.addresses import find_engine, log_hint
from megadistill.inference.rollout.pool.calls import Calls
from megadistill.inference.rollout.pool.connection import Connection, EngineError
from megadistill.inference.rollout.pool.notes import note_of, prompt_of
from megadistill.inference.rollout.pool.responses import held_of, rollout_of
from megadistill.inference.rollout.protocol import Ticket
from megadistill.launch.rundir import RunDir
from megadistill.types import Rollout

FETCH_TIMEOUT_S = 300.0
"""Timeout of a transfer, which an engine answers at once even while it samples."""


class Fetcher:
    """A replica leader's client for the sequences that the engines hold."""

    def __init__(self, engine: Callable[[int], Connection], config: RolloutConfig) -> None:
        """Create a fetcher that looks up each engine's connection by its index."""
        self._engine = engine
        self._num_engines = config.engines
        self._timeout_s = min(FETCH_TIMEOUT_S, config.timeout_s)

    @classmethod
    def connect(cls, run: RunDir, config: RolloutConfig) -> Self:
        """Return a fetcher for the run's engines. Their addresses are read when first needed."""

        @cache
        def engine(index: int) -> Connection:
            connection = find_engine(run, index)
            if connection is None:
                raise EngineError(f"rollout engine {index} has exited{log_hint(run, index)}")
            return connection

        return cls(engine, config)

    def fetch(self, tickets: Sequence[Ticket], *, release: bool = True) -> list[Rollout]:
        """Return the rollouts of `tickets` in order. The engines drop them, unless told not to.

        Raises `EngineError`, naming the engine, if one fails or returns another sequence.
        """

        def fetch_from(engine: Connection, positions: Sequence[int]) -> list[Rollout]:
            wanted = [tickets[position] for position in positions]
            keys = [ticket.key for ticket in wanted]
            held = engine.fetch(keys, timeout_s=self._timeout_s)
            if release:
                engine.release(keys, timeout_s=self._timeout_s)
            return [_rollout(engine, *pair) for pair in zip(wanted, held, strict=True)]

        fetched = self._on_engines(enumerate(ticket.engine for ticket in tickets), fetch_from)
        return [fetched[position] for position in range(len(tickets))]

    def release(self, tickets: Sequence[Ticket]) -> None:
        """Make the engines drop the sequences of `tickets`."""

        def release_on(engine: Connection, positions: Sequence[int]) -> Sequence[int]:
            keys = [tickets[position].key for position in positions]
            engine.release(keys, timeout_s=self._timeout_s)
            return positions

        self._on_engines(enumerate(ticket.engine for ticket in tickets), release_on)

    def hold(self, rollouts: Sequence[Rollout], turns: Sequence[int], session: str) -> list[Ticket]:
        """Put rollouts back on the engines whose `turns` they are, and return their tickets."""

        def hold_on(engine: Connection, positions: Sequence[int]) -> list[Ticket]:
            given = [rollouts[position] for position in positions]
            held = [held_of(rollout, note=note_of(rollout.prompt)) for rollout in given]
            headers: list[wire.Header] = []
            for group in _bodies(held):
                body = wire.Hold(session=session, sequences=group)
                lines = engine.ask("/hold", body, idle_s=self._timeout_s, total_s=self._timeout_s)
                headers += [line for line in lines if isinstance(line, wire.Header)]
            if len(headers) != len(held):
                raise EngineError(
                    f"{engine.name}: /hold: found {len(headers)} headers, expected {len(held)}"
                )
            return [
                Ticket.held(engine.index, header, pool=item.prompt.pool, prompt_id=item.prompt.id)
                for header, item in zip(headers, given, strict=True)
            ]

        tickets = self._on_engines(enumerate(turn % self._num_engines for turn in turns), hold_on)
        return [tickets[position] for position in range(len(rollouts))]

    def _on_engines[Value](
        self,
        locations: Iterable[tuple[int, int]],
        call: Callable[[Connection, Sequence[int]], Sequence[Value]],
    ) -> dict[int, Value]:
        """Group (position, engine) pairs by engine, and `call` all those engines in parallel."""
        groups: dict[int, list[int]] = {}
        for position, index in locations:
            groups.setdefault(index, []).append(position)

        def call_one(index: int, _: object) -> Sequence[Value]:
            return call(self._engine(index), groups[index])

        results = Calls([partial(call_one, index) for index in groups]).wait()
        return {
            position: value
            for positions, values in zip(groups.values(), results, strict=True)
            for position, value in zip(positions, values, strict=True)
        }


def _bodies(sequences: Sequence[wire.Held]) -> list[list[wire.Held]]:
    """Split sequences into requests well below the engine's limit, which routing can reach."""
    groups: list[list[wire.Held]] = []
    room = 0
    for held in sequences:
        if room <= 0:
            groups.append([])
            room = wire.MAX_BODY_BYTES // 4
        groups[-1].append(held)
        room -= len(held.note) + held.prompt_ids_P.nbytes + 3 * held.response.ids_R.nbytes
        room -= 0 if held.routing_NLE is None else held.routing_NLE.nbytes
        room -= 0 if held.played is None else len(held.played.summary)
    return groups


def _rollout(engine: Connection, ticket: Ticket, held: wire.Held) -> Rollout:
    rollout = rollout_of(prompt_of(held.note, held.prompt_ids_P), held)
    found = rollout.prompt.id, len(rollout.response_ids_R)
    if found != (ticket.prompt_id, ticket.num_response_tokens):
        raise EngineError(
            f"{engine.name}: /fetch: found {found[1]} tokens for prompt {found[0]!r}, expected "
            f"{ticket.num_response_tokens} for {ticket.prompt_id!r}"
        )
    return rollout
