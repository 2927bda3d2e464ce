"""Work that only rank 0 does, such as sampling, while the other ranks wait for its result."""

from collections.abc import Callable
from typing import cast

from megadistill.algorithms.peers import portable
from megadistill.types import Trainer


def from_first_rank[Value](trainer: Trainer, work: Callable[[], Value]) -> Value:
    """Call `work` on rank 0, and return its result or raise its error on every rank.

    The other ranks wait on the host. With `shared_errors` they would wait in NCCL, whose kernels
    compete with colocated engines for the GPUs.

    Must be called on all ranks.
    """
    if trainer.is_writer:
        try:
            result = work()
        except Exception as error:
            trainer.broadcast(portable(error))
            raise
        return trainer.broadcast(result)
    received = cast("Value | Exception", trainer.broadcast(None))
    if isinstance(received, Exception):
        received.add_note("raised on rank 0")
        raise received
    return received
