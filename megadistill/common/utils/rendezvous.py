"""The torch.distributed rendezvous store, used by training, the fit, `verify` and `doctor`."""

import os
import secrets
import socket
import tempfile
from datetime import timedelta
from pathlib import Path
from typing import Any

import torch.distributed as dist

from megadistill.common.utils.listening import TOKEN_DIRECTORY, listen_address
from megadistill.common.utils.signing import sign_with, signature

JOIN_TIMEOUT = timedelta(minutes=20)
"""Time for all ranks to join. They start together, but import times can differ by minutes."""
TOKEN_PREFIX = ".rank-token-"


def open_store(
    rank: int,
    size: int,
    timeout: timedelta,
    delay: timedelta = timedelta(),
    shared: Path | None = None,
) -> Any:
    """Open the store at MASTER_ADDR and MASTER_PORT, and agree on a token with the other ranks.

    Rank 0 may be `delay` late. It passes the token through a file in `shared`, a directory that all
    ranks see. `TOKEN_DIRECTORY` overrides it, and the default is this node's temporary directory.
    The token signs all pickled messages, and keeps the keys of different runs apart.
    """
    store = _connect(rank, size, min(timeout, JOIN_TIMEOUT + delay))
    shared = Path(os.environ.get(TOKEN_DIRECTORY) or shared or tempfile.gettempdir())
    key = f"token-file/{os.environ.get('TORCHELASTIC_RESTART_COUNT', '0')}"
    if rank == 0:
        with tempfile.NamedTemporaryFile(prefix=TOKEN_PREFIX, dir=shared) as file:  # Mode 0600.
            file.write(token := secrets.token_bytes(32))
            file.flush()
            os.fsync(file.fileno())
            store.set(key, Path(file.name).name)
            own_store = _signed_in(store, token)
            own_store.wait([f"joined/{other}" for other in range(1, size)])
        store.delete_key(key)  # torchrun's store outlives this group.
    else:
        own_store = _signed_in(store, _read_token(shared / Path(store.get(key).decode()).name))
        own_store.set(f"joined/{rank}", "")
    store.set_timeout(timeout)
    return own_store


def _signed_in(store: Any, token: bytes) -> Any:
    """Start using `token`, and return the part of the store that belongs to its holders."""
    sign_with(token)
    return dist.PrefixStore(signature(b"store").hex(), store)  # type: ignore[attr-defined]


def _read_token(file: Path) -> bytes:
    """Read rank 0's token. Raises `ValueError` if that process is no part of this run."""
    owners = (os.getuid(), file.parent.stat().st_uid)  # A file server may map all users to one.
    if not (file.name.startswith(TOKEN_PREFIX) and file.exists() and file.lstat().st_uid in owners):
        raise ValueError(
            f"{file.parent} has no token of the rank 0 at MASTER_ADDR and MASTER_PORT. Either "
            f"another run uses that port, or the nodes do not share this directory. Choose another "
            f"port, or set {TOKEN_DIRECTORY} to a directory that all nodes share."
        )
    return file.read_bytes()


def _connect(rank: int, size: int, timeout: timedelta) -> Any:
    """Connect to the store, which rank 0 hosts unless torchrun does.

    The engines' workers connect to it later for weight sync (`weight_sync.broadcast`). Anyone may
    connect, so it binds only MASTER_ADDR if possible. By default torch binds all addresses.
    """
    host = os.environ["MASTER_ADDR"]
    port = int(os.environ["MASTER_PORT"])
    is_host = rank == 0 and os.environ.get("TORCHELASTIC_USE_AGENT_STORE") != "True"
    local_size = os.environ.get("LOCAL_WORLD_SIZE")
    if local_size == str(size):  # On a single node, keep Gloo's listeners off the network too.
        os.environ.setdefault("GLOO_SOCKET_IFNAME", "lo")
    listener = None
    spans_nodes = local_size not in (None, str(size))
    if is_host and (address := listen_address(host, spans_nodes=spans_nodes)):
        family, *_, target = socket.getaddrinfo(address, port, type=socket.SOCK_STREAM)[0]
        listener = socket.create_server(target, family=family, backlog=size + 16)
    return dist.TCPStore(  # type: ignore[attr-defined]
        host,
        port,
        size,
        is_master=is_host,
        timeout=timeout,
        master_listen_fd=None if listener is None else listener.detach(),
    )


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
