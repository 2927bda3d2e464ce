"""Selection of the address that a server binds, given the host that its clients connect to."""

import ipaddress
import os

TOKEN_DIRECTORY = "MEGADISTILL_TOKEN_DIR"
"""The variable that names a directory in which rank 0 leaves its token for the other ranks."""


def listen_address(host: str, *, spans_nodes: bool = False) -> str:
    """Return the address to bind so that clients reach this process as `host`; "" means all.

    megadistill's launcher passes IP addresses, which are bound as they are. Other launchers pass
    host names, and on another node a name may resolve to any address of this one. A name therefore
    requires binding all addresses if the job has several nodes, according to Slurm or
    `spans_nodes`.
    """
    try:
        ipaddress.ip_address(host)
    except ValueError:
        in_slurm = (
            os.environ.get("SLURM_JOB_NUM_NODES", "1") != "1" or "SLURM_HET_SIZE" in os.environ
        )
        if (spans_nodes or in_slurm) and host != "localhost":
            return ""
    return host
