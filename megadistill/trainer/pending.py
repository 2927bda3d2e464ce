"""Pending rollouts in checkpoints: those sampled ahead, carried over, or still in flight.

Each replica's leader fetches and writes one share, so no rank holds them all. On resuming, the
leaders put them back on the engines, whatever the number of replicas or engines is by then.
"""

import json
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from megadistill.inference.rollout.pool.fetcher import Fetcher
from megadistill.inference.rollout.pool.responses import not_begun
from megadistill.inference.rollout.protocol import Ticket
from megadistill.inference.rollout.sampler import Pending
from megadistill.inference.rollout.store import read_rollouts, write_rollouts
from megadistill.trainer.parts import TrainerParts
from megadistill.trainer.state import RunState, WriteShare
from megadistill.types import Prompt, Rollout

PROMPTS = "pending-prompts"
"""The share of the prompts that no engine has begun, which only rank 0 needs."""
ROLLOUTS = "pending-rollouts"
PER_FILE = 128
"""The number of rollouts in a file, and so in a leader's memory at a time."""


def pending_share(parts: TrainerParts) -> WriteShare | None:
    """Return a function that writes this rank's share of the pending rollouts to a checkpoint.

    Must be called on all ranks.
    """
    fetcher = parts.fetcher
    if fetcher is None:
        return None
    pending = parts.sampler.pending() if parts.sampler else []
    prompts = [item for item in pending if isinstance(item.source, Prompt)]
    begun = parts.trainer.broadcast([item for item in pending if isinstance(item.source, Ticket)])
    replica = parts.trainer.replica
    share = begun[replica.index :: replica.count] if replica.is_leader else []

    def write(directory: Path) -> None:
        for name, items in ((PROMPTS, prompts), (f"{ROLLOUTS}-{replica.index}", share)):
            for number, start in enumerate(range(0, len(items), PER_FILE)):
                file = directory / f"{name}-{number}.parquet"
                _write(file, items[start : start + PER_FILE], fetcher)

    return write


def restore_pending(parts: TrainerParts, state: RunState) -> None:
    """Give the sampler the pending rollouts of the checkpoint that `state` came from.

    Must be called on all ranks, once rank 0 is connected to the engines.
    """
    sampler = parts.sampler
    fetcher = parts.fetcher
    if fetcher is None or state.step == 0:
        return
    directory = parts.run.checkpoint(state.step)
    session, files = parts.trainer.broadcast(
        (sampler.session if sampler else "", sorted(directory.glob(f"{ROLLOUTS}-*.parquet")))
    )
    replica = parts.trainer.replica
    share: list[Pending] = []
    for file in files[replica.index :: replica.count] if replica.is_leader else ():
        items, rollouts = _read(file)
        tickets = fetcher.hold(rollouts, [item.index for item in items], session)
        share += [replace(item, source=ticket) for item, ticket in zip(items, tickets, strict=True)]
    pending = [item for items in replica.gather(share) for item in items]
    if sampler is None:
        return
    for file in directory.glob(f"{PROMPTS}-*.parquet"):
        pending += _read(file)[0]
    sampler.restore(state.step, pending)


def _write(file: Path, items: Sequence[Pending], fetcher: Fetcher) -> None:
    """Write the rollouts of `items` to `file`, and their places in the schedule next to it."""
    tickets = [item.source for item in items if isinstance(item.source, Ticket)]
    fetched = iter(fetcher.fetch(tickets, release=False))
    rollouts = [
        not_begun(item.source) if isinstance(item.source, Prompt) else next(fetched)
        for item in items
    ]
    write_rollouts(file, rollouts)
    fetcher.release([i.source for i in items if i.is_copy and isinstance(i.source, Ticket)])
    places = [
        {"step": item.step, "index": item.index, "carries": item.carries, "branch": item.branch}
        for item in items
    ]
    file.with_suffix(".json").write_text(json.dumps(places))


def _read(file: Path) -> tuple[list[Pending], list[Rollout]]:
    """Invert `_write`. The items' sources are their prompts."""
    rollouts = read_rollouts(file)
    places = json.loads(file.with_suffix(".json").read_text())
    pairs = zip(places, rollouts, strict=True)
    return [Pending(**place, source=rollout.prompt) for place, rollout in pairs], rollouts
