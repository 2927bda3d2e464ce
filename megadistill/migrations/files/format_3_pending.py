"""The pending rollouts of checkpoints that releases 0.1 to 0.3 wrote."""

from collections.abc import Sequence
from dataclasses import replace
from typing import cast

from megadistill.algorithms import OnPolicy
from megadistill.inference.rollout.sampler import Pending
from megadistill.inference.rollout.store import read_rollouts
from megadistill.trainer.parts import TrainerParts

SINGLE_FILE = "ahead.parquet"
"""The file in which 0.1 and 0.2 saved all pending rollouts, without their steps."""


def upgraded_pending(parts: TrainerParts, step: int, pending: Sequence[Pending]) -> list[Pending]:
    """Return `pending` with what an old checkpoint before `step` lacks or stores elsewhere.

    The rollouts of `SINGLE_FILE` are put on the engines. Its complete ones fill `step` and the
    following steps, and its partial ones were carried over. No release up to 0.3 stored a rollout's
    branch, so it gets the first one that draws from its pool, preferably at its step.
    """
    items = list(pending)
    file = parts.run.checkpoint(step) / SINGLE_FILE
    if file.exists():
        assert parts.sampler is not None
        assert parts.fetcher is not None
        rollouts = read_rollouts(file)
        tickets = parts.fetcher.hold(rollouts, range(len(rollouts)), parts.sampler.session)
        size = parts.config.batch.size * parts.config.batch.responses
        items += [
            Pending(step=step + number // size, index=number % size, carries=0, source=ticket)
            for number, ticket in enumerate(t for t in tickets if t.finish_reason != "cut")
        ]
        items += [
            Pending(step=step - 1, index=number, carries=len(ticket.versions) or 1, source=ticket)
            for number, ticket in enumerate(t for t in tickets if t.finish_reason == "cut")
        ]

    def with_branch(item: Pending) -> Pending:
        algorithm = cast(OnPolicy, parts.algorithm)
        names = [*algorithm.draws(item.step), *algorithm.branches]
        name = next(name for name in names if algorithm.branches[name].pool == item.source.pool)
        return replace(item, branch=name)

    return [item if item.branch else with_branch(item) for item in items]
