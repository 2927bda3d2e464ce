"""The trainer ranks of a run on this machine, for work beside the run itself."""

import os
from collections.abc import Sequence
from pathlib import Path

from megadistill.config import RunConfig
from megadistill.launch.layout import layout
from megadistill.launch.runtime.network import LOOPBACK
from megadistill.launch.runtime.node import gpus_per_node
from megadistill.launch.runtime.node_context import LOCALHOST, free_port
from megadistill.launch.runtime.processes import Processes
from megadistill.launch.runtime.roles import Launch, role_environment

POLL_S = 0.2
GRACE_S = 10.0


def num_ranks(config: RunConfig) -> int:
    """Processes of its layout, with one replica unless `parallel.dp` says how many."""
    parallel = config.parallel
    return parallel.tp * parallel.pp * parallel.cp * (parallel.dp or 1)


def run_ranks(config: RunConfig, command: Sequence[str], logs: Path) -> None:
    """Run `command` as every trainer rank, until all have ended; `logs` gets a file of each.

    Raises `RuntimeError` with the last lines of the first that fails, and ends the others.
    """
    gpus = num_ranks(config) if gpus_per_node(config) else 0
    alone = config.model_copy(update={"rollout": None})
    plan = layout(alone, 1, gpus, cores=sorted(os.sched_getaffinity(0)))
    (node,) = plan.nodes
    launch = Launch(launch_id="", attempt=0, master_port=free_port(), hosts=(LOCALHOST,))
    processes = Processes()
    try:
        for role in node.trainers:
            environment = role_environment(
                role, config, plan, node=node, launch=launch, address=LOOPBACK
            )
            log = logs / f"{role.name}.log"
            processes.start(role.name, command, environment, log, role.cores)
        while processes.running:
            exited = processes.next_exit(POLL_S)
            if exited is not None and exited.code:
                raise RuntimeError(f"{exited.describe()}; its last lines:\n{exited.tail()}")
    finally:
        processes.end(GRACE_S)
        processes.close()
