"""Selection of the address at which the other nodes of a job reach this one.

A node's own name is a poor guide: on a multi-homed node it may resolve to a management network, and
many distributions map it to a loopback address. So each node uses the source address of its route
to another node of the job, and advertises that address instead of its name. If that node's name is
unreachable, the network of Slurm's own traffic is used. GLOO_SOCKET_IFNAME overrides the choice.
"""

import ipaddress
import os
import re
import socket
import time
from dataclasses import dataclass
from functools import cache

import psutil

from megadistill.launch.runtime.node_context import (
    FIRST_PORT,
    LOCALHOST,
    NodeContext,
    command_output,
)

INTERFACE_VARIABLE = "GLOO_SOCKET_IFNAME"
ADVICE = f"set {INTERFACE_VARIABLE} to an interface that connects all nodes of the job"
CONNECT_TIMEOUT_S = 10.0
CONNECT_TRIES = 3
DISCARD_PORT = 9


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeAddress:
    """An IP address of this node, and the network interface that has it."""

    ip: str
    interface: str


LOOPBACK = NodeAddress(ip=LOCALHOST, interface="lo")


def node_address(context: NodeContext, master_address: str = "") -> NodeAddress:
    """Choose the address that this node listens on; loopback in a single-node job.

    The other nodes pass the address that node 0 has advertised, so that all use the same network.
    Raises `ValueError` if no interface leads to the other nodes.
    """
    if context.num_nodes == 1:
        return LOOPBACK
    if configured := configured_address():
        return configured
    # Node 0 routes to the last node, to find the network that a heterogeneous job's components
    # share.
    peer = master_address or context.hosts[-1 if context.node == 0 else 0]
    ip = _source_address(peer)
    if ip is None or (context.job_id is not None and not master_address):
        ip = _choose_network(peer, ip, _source_address(_slurm_address(peer)))
    if ip is None:
        raise ValueError(f"{context.host}: no route to {peer}; {ADVICE}")
    interface = next((local.interface for local in _local_addresses() if local.ip == ip), "lo")
    return NodeAddress(ip=ip, interface=interface)


def configured_address() -> NodeAddress | None:
    """Return the address of the first local interface in GLOO_SOCKET_IFNAME; None if unset."""
    requested = os.environ.get(INTERFACE_VARIABLE)
    if not requested or requested == "lo":  # Loopback is for single nodes and reaches no other.
        return None
    addresses = _local_addresses()
    for name in requested.split(","):
        for address in addresses:
            if address.interface == name:
                return address
    available = ", ".join(sorted({address.interface for address in addresses}))
    raise ValueError(
        f"{INTERFACE_VARIABLE}: found {requested}, expected an interface of {socket.gethostname()} "
        f"that has an address: {available}"
    )


def connection_problem(
    ip: str, port: int, *, must_listen: bool = False, tries: int = CONNECT_TRIES
) -> str | None:
    """Return why `ip` cannot be reached on `port`, or None.

    A refused connection shows that the host is reachable, which is enough unless `must_listen` is
    set.
    """
    problem = None
    for attempt in range(tries):
        time.sleep(attempt)
        try:
            socket.create_connection((ip, port), timeout=CONNECT_TIMEOUT_S).close()
        except OSError as error:
            if isinstance(error, ConnectionRefusedError) and not must_listen:
                return None
            problem = f"cannot reach {ip} on port {port} ({error.strerror or error})"
        else:
            return None
    return problem


@cache  # A node must keep the address that it has advertised.
def _choose_network(peer: str, by_name: str | None, by_slurm: str | None) -> str | None:
    """Choose between this node's addresses toward the peer's name and on Slurm's network."""
    if by_name is None or by_slurm is None:
        return by_name or by_slurm
    if by_slurm == by_name or ipaddress.ip_address(by_slurm).is_loopback:
        return by_name
    # A management network may have a route to every node, yet connect them only to its servers.
    return by_slurm if connection_problem(peer, FIRST_PORT, tries=1) else by_name


def _source_address(host: str) -> str | None:
    """Return the local address from which the kernel would send to `host`; None without a route."""
    try:
        candidates = socket.getaddrinfo(host, DISCARD_PORT, type=socket.SOCK_DGRAM)
    except socket.gaierror:
        return None
    routes = []
    for family, kind, _, _, target in candidates:
        try:
            with socket.socket(family, kind) as sock:
                sock.connect(target)  # This only selects a route. No packet is sent.
                source: str = sock.getsockname()[0]
        except OSError:
            continue
        # An address that this node also has, such as a container bridge's, does not lead to the
        # peer. Prefer IPv4, because engines listen on nothing else.
        routes.append(((source == target[0], family != socket.AF_INET), source))
    return min(routes, key=lambda route: route[0])[1] if routes else None


def _slurm_address(node: str) -> str:
    """Return the node's NodeAddr or, without scontrol, srun's address on the same network."""
    match = re.search(
        r"\bNodeAddr=(\S+)", command_output(["scontrol", "--all", "show", "node", node])
    )
    return match[1] if match else os.environ.get("SLURM_LAUNCH_NODE_IPADDR", node)


def _local_addresses() -> list[NodeAddress]:
    """List this node's addresses, IPv4 first, without link-local IPv6 ones."""
    interfaces = psutil.net_if_addrs()
    return [
        NodeAddress(ip=entry.address, interface=name)
        for family in (socket.AF_INET, socket.AF_INET6)
        for name, entries in interfaces.items()
        for entry in entries
        if entry.family == family and "%" not in entry.address
    ]
