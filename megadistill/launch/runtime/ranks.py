"""Running a command on all trainer ranks on this machine, for work outside the training run."""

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
    """Return the number of trainer ranks, with one replica unless `parallel.dp` is set."""
    parallel = config.parallel
    return parallel.tp * parallel.pp * parallel.cp * (parallel.dp or 1)


def run_ranks(config: RunConfig, command: Sequence[str], logs: Path) -> None:
    """Run `command` on every trainer rank and wait, writing one log per rank to `logs`.

    If a rank fails, terminates the others and raises `RuntimeError` with the end of its log.
    """
    gpus = num_ranks(config) if gpus_per_node(config) else 0
    without_rollout = config.model_copy(update={"rollout": None})
    plan = layout(without_rollout, 1, gpus, cores=sorted(os.sched_getaffinity(0)))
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
                raise RuntimeError(f"{exited.describe()}; last lines of its log:\n{exited.tail()}")
    finally:
        processes.end(GRACE_S)
        processes.close()
