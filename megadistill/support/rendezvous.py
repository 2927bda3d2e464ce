"""The torch.distributed rendezvous store, used by training, the fit, `verify` and `doctor`."""

import os
import socket
from datetime import timedelta

import torch.distributed as dist

from megadistill.support.listening import listen_address

JOIN_TIMEOUT = timedelta(minutes=20)
"""Time for all ranks to join. They start together, but import times can differ by minutes."""


def open_store(
    rank: int, size: int, timeout: timedelta, delay: timedelta = timedelta()
) -> dist.TCPStore:  # type: ignore[name-defined]
    """Open the store at MASTER_ADDR and MASTER_PORT; rank 0 hosts it and may be `delay` late.

    The engines' workers connect to it later for weight sync (`weight_sync.broadcast`). The store
    has no authentication, so it binds only MASTER_ADDR if possible. By default torch binds all
    addresses.
    """
    host = os.environ["MASTER_ADDR"]
    port = int(os.environ["MASTER_PORT"])
    local_size = os.environ.get("LOCAL_WORLD_SIZE")
    if local_size == str(size):  # On a single node, keep Gloo's listeners off the network too.
        os.environ.setdefault("GLOO_SOCKET_IFNAME", "lo")
    listener = None
    spans_nodes = local_size not in (None, str(size))
    if rank == 0 and (address := listen_address(host, spans_nodes=spans_nodes)):
        family, *_, target = socket.getaddrinfo(address, port, type=socket.SOCK_STREAM)[0]
        listener = socket.create_server(target, family=family, backlog=size + 16)
    store = dist.TCPStore(  # type: ignore[attr-defined]
        host,
        port,
        size,
        is_master=rank == 0,
        timeout=min(timeout, JOIN_TIMEOUT + delay),
        master_listen_fd=None if listener is None else listener.detach(),
    )
    store.set_timeout(timeout)
    return store


def await_first(key: str, timeout: timedelta | None = None) -> None:
    """Block on the store until rank 0 arrives, for `timeout` or else the store's own.

    Must be called on all ranks. A `key` may be used again once all of them have returned.
    """
    store = dist.distributed_c10d._get_default_store()
    if dist.get_rank() != 0:
        if timeout is None:
            store.wait([key])
        else:
            store.wait([key], timeout)
    # Rank 0 creates the key, but only the last rank to pass may delete it.
    if store.add(key, 1) == dist.get_world_size():
        store.delete_key(key)
