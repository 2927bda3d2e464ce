"""The address that a server binds, given the host by which its clients know it."""

import ipaddress
import os


def listen_address(host: str, *, spans_nodes: bool = False) -> str:
    """Return the address to bind so that clients reach this process as `host`; "" means every address.

    megadistill's launcher passes IP addresses, which are bound as they are. Other launchers pass names, and on
    another node a name may resolve to any address of this one. So if the job has several nodes, as Slurm or
    `spans_nodes` says, a name needs every address.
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
