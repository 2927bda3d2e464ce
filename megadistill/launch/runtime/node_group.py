"""The nodes that run one shard together, as that shard's function sees them."""

from contextvars import ContextVar
from dataclasses import dataclass


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeGroup:
    """One node's place among `size`, and where node 0 hosts their rendezvous."""

    node: int
    size: int
    address: str
    port: int


NODE_GROUP: ContextVar[NodeGroup | None] = ContextVar("node_group", default=None)
"""The group of the running shard, or None if it has only this node."""
