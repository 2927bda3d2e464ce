"""Moves a step's samples between data-parallel replicas, only as far as balance needs."""

from collections.abc import Sequence
from dataclasses import dataclass

from megadistill.data.batching.packing import num_inputs
from megadistill.types import Peers, Sample

TOLERANCE = 0.02
"""How far a replica's tokens may exceed a perfect balance before samples move away from it."""

Place = tuple[int, int]
"""A sample's original replica, and its index there."""


@dataclass(frozen=True, slots=True, kw_only=True)
class MovedSamples:
    """A replica's samples after rebalancing. It implements `types.Rebalanced`."""

    samples: Sequence[Sample]
    origins: Sequence[Place]
    """Where each of `samples` came from."""
    peers: Peers

    def send_back[Value](self, values: Sequence[Value]) -> list[Value]:
        """Turn one value per item of `samples` into one per sample that this replica had before.

        If every replica passes no values, the result is empty. Must be called on all ranks.
        """
        outgoing: dict[int, dict[int, Value]] = {}
        if len(values):
            for (owner, index), value in zip(self.origins, values, strict=True):
                outgoing.setdefault(owner, {})[index] = value
        by_index = outgoing.pop(self.peers.index, {})
        for returned in self.peers.exchange(outgoing).values():
            by_index |= returned
        return [by_index[index] for index in range(len(by_index))]


def unmoved(samples: Sequence[Sample], peers: Peers) -> MovedSamples:
    """Leave every sample where it is."""
    origins = [(peers.index, index) for index in range(len(samples))]
    return MovedSamples(samples=samples, origins=origins, peers=peers)


def rebalance(samples: Sequence[Sample], peers: Peers) -> MovedSamples:
    """Exchange samples with the other replicas as `plan_moves` says.

    The result is ordered by origin. Must be called on all ranks.
    """
    moves = plan_moves(peers.gather([num_inputs(sample.span) for sample in samples]))
    if not moves:
        return unmoved(samples, peers)
    held: dict[Place, Sample] = {}
    outgoing: dict[int, list[Sample]] = {}
    for index, sample in enumerate(samples):
        place = peers.index, index
        if place in moves:
            outgoing.setdefault(moves[place], []).append(sample)
        else:
            held[place] = sample
    incoming = peers.exchange(outgoing)
    places = sorted(place for place, receiver in moves.items() if receiver == peers.index)
    received = [sample for sender in sorted(incoming) for sample in incoming[sender]]
    held |= zip(places, received, strict=True)
    origins = sorted(held)
    return MovedSamples(samples=[held[place] for place in origins], origins=origins, peers=peers)


def plan_moves(lengths: Sequence[Sequence[int]]) -> dict[Place, int]:
    """Return the new replica of each sample that moves, given each replica's sample lengths.

    A step lasts as long as its busiest replica. That replica hands samples to the least busy one,
    or swaps two with it, until it is within `TOLERANCE` of the best possible load or nothing helps.
    This is a greedy heuristic. Ties go to the lower index, so every rank computes the same plan.
    """
    held = [
        {(owner, index): length for index, length in enumerate(row)}
        for owner, row in enumerate(lengths)
    ]
    loads = [sum(row) for row in lengths]
    longest = max((length for row in lengths for length in row), default=0)
    limit = int((1 + TOLERANCE) * max(-(-sum(loads) // len(loads)), longest))
    moves: dict[Place, int] = {}
    tentative: dict[Place, int] = {}
    while (peak := max(loads)) > limit:
        heavy = loads.index(peak)
        light = loads.index(min(loads))
        trade = _best_trade(held[heavy], held[light], limit)
        if not trade:
            break
        for place, (sender, receiver) in zip(trade, [(heavy, light), (light, heavy)], strict=False):
            length = held[receiver][place] = held[sender].pop(place)
            loads[sender] -= length
            loads[receiver] += length
            tentative[place] = receiver
        # Relieving one of several equally busy replicas is useless unless the others follow.
        if max(loads) < peak:
            moves |= tentative
            tentative = {}
    return {place: receiver for place, receiver in moves.items() if receiver != place[0]}


def _best_trade(heavy: dict[Place, int], light: dict[Place, int], limit: int) -> tuple[Place, ...]:
    """Return the sample that `heavy` should give to `light`, and possibly one to take in return.

    The result is empty if no trade lowers the larger of their loads.
    """
    heavy_load = sum(heavy.values())
    light_load = sum(light.values())
    fitting = [(n, place) for place, n in heavy.items() if 0 < n <= limit - light_load]
    if fitting:
        sufficient = [(n, place) for n, place in fitting if heavy_load - n <= limit]
        return ((min(sufficient) if sufficient else max(fitting))[1],)
    # Each trade is (tokens shifted, tokens sent, places).
    trades: list[tuple[int, int, tuple[Place, ...]]] = []
    for given, n in heavy.items():
        trades.append((n, n, (given,)))
        trades += [(n - m, n + m, (given, taken)) for taken, m in light.items()]
    helpful = [
        (max(heavy_load - shifted, light_load + shifted, limit), sent, places)
        for shifted, sent, places in trades
        if 0 < shifted < heavy_load - light_load
    ]
    return min(helpful)[2] if helpful else ()


@dataclass(frozen=True, slots=True)
class Unmoved:
    """The `Rebalanced` samples of the only replica."""

    samples: Sequence[Sample]

    def send_back[Value](self, values: Sequence[Value]) -> list[Value]:
        return list(values)
