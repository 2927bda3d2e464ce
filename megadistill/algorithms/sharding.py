"""Decides whether an algorithm can work on a sharded batch, and runs its selection either way."""

from collections.abc import Mapping
from typing import cast

from megadistill.algorithms.mopd import Mopd
from megadistill.algorithms.peers import merge
from megadistill.algorithms.protocol import OnPolicy, Selection, ShardedOnPolicy, Supervised
from megadistill.algorithms.raft import Raft
from megadistill.algorithms.sft import Sft
from megadistill.types import Replica, Scored

BATCH_METHODS: Mapping[type, tuple[str, ...]] = {
    Mopd: ("select", "advantages", "teacher_spans", "observe"),
    Raft: ("select", "teacher_spans", "observe"),
    Sft: ("samples", "observe"),
}
"""The methods of each base class whose arguments hold only a replica's share of a sharded batch.
The first is not called at all then: its counterpart `NAME_shard` is.
"""


def whole_batch_reason(algorithm: OnPolicy | Supervised) -> str | None:
    """Return why the algorithm needs the whole batch on every rank, or None if it does not."""
    name = type(algorithm).__name__
    base = next((base for base in BATCH_METHODS if isinstance(algorithm, base)), None)
    if base is None:
        return f"{name} is not a subclass of Mopd or Sft"
    if isinstance(algorithm, Raft) and algorithm.config.context == "other":
        return "with algorithm.context: other, the teacher reads the answer to another prompt"

    def overrides(method: str) -> bool:
        return getattr(getattr(algorithm, method), "__func__", None) is not getattr(base, method)

    methods = BATCH_METHODS[base]
    if overrides(methods[0]) and not overrides(f"{methods[0]}_shard"):
        return f"{name} overrides {methods[0]} but not {methods[0]}_shard"
    overridden = [method for method in methods if overrides(method)]
    if overridden and not getattr(algorithm, "supports_sharding", False):
        return f"{name} overrides {', '.join(overridden)} and does not set supports_sharding"
    return None


def select(algorithm: OnPolicy, shard: Mapping[int, Scored], replica: Replica) -> Selection:
    """Select from a batch of which `replica` holds `shard`, by position in ascending order.

    Must be called on all ranks.
    """
    scored = list(shard.values())
    if replica.count == 1:
        return algorithm.select(scored)
    return cast(ShardedOnPolicy, algorithm).select_shard(scored, list(shard), replica)


def branch_shard(shard: Mapping[int, Scored], branch: str, replica: Replica) -> dict[int, Scored]:
    """Return this replica's rollouts of `branch`, numbered as a batch of their own.

    Must be called on all ranks.
    """
    members = merge(replica, {index: None for index in shard if shard[index].branch == branch})
    return {position: shard[index] for position, index in enumerate(members) if index in shard}
