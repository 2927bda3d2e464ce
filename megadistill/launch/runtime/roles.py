"""The command line and the environment of a role."""

import os
import sys
from collections.abc import Callable
from dataclasses import dataclass

from megadistill.config import RunConfig
from megadistill.launch.layout import Layout, NodePlan, Role
from megadistill.launch.runtime.network import INTERFACE_VARIABLE, LOOPBACK, NodeAddress
from megadistill.rundir import RunDir

RoleCommand = Callable[[RunDir, Role], list[str]]
"""Builds the command line of a role."""


def role_command(run: RunDir, role: Role) -> list[str]:
    """The real roles; tests pass another function."""
    if role.kind == "trainer":
        return [sys.executable, "-m", "megadistill.trainer", str(run.path)]
    module = "megadistill.rollout.vllm_server"
    return [sys.executable, "-m", module, str(run.path), "--index", str(role.index)]


@dataclass(frozen=True, slots=True, kw_only=True)
class Launch:
    """What node 0 decided for one attempt and tells the others."""

    launch_id: str
    attempt: int
    master_port: int
    hosts: tuple[str, ...] = ()
    """Names of the nodes, in order; on the first the trainers meet."""
    roles: tuple[str, ...] = ()
    """What each of them runs, for people."""
    master_address: str = ""
    """The IP address at which the other nodes reach the first; empty: its name is used."""


HUGE_PAGES = "glibc.malloc.hugetlb=1"
"""For large tensors, which a CPU run allocates anew all the time: a fifth faster."""
KEPT_HEAP = "glibc.malloc.mmap_threshold=4294967296:glibc.malloc.trim_threshold=17179869184"
"""Up to 16 GiB that are freed stay with the process, so that a step's tensors find their pages there: a
tenth faster, for 0.7 GiB more a trainer of SmolLM2-135M."""

RENDEZVOUS = ("RANK", "WORLD_SIZE", "LOCAL_RANK", "LOCAL_WORLD_SIZE", "MASTER_ADDR", "MASTER_PORT")


def role_environment(
    role: Role,
    config: RunConfig,
    plan: Layout,
    *,
    node: NodePlan,
    launch: Launch,
    address: NodeAddress | None = None,
) -> dict[str, str]:
    """The variables a role sees: the node's own, the rendezvous, its GPUs or its CPU threads.

    Trainers of a node see all trainer GPUs of the node, each takes number LOCAL_RANK of them, as
    under torchrun; an engine sees its own GPUs only. On a CPU run no GPU is visible, whatever
    Slurm offers. `address` is where the role listens; absent: at the node's name.
    """
    result = {name: value for name, value in os.environ.items() if name not in RENDEZVOUS}
    result["MEGADISTILL_HOST"] = launch.hosts[node.node]
    if address is not None:
        result["MEGADISTILL_HOST"] = address.ip
        # Left alone, gloo listens at whatever the node's name resolves to. An engine's own groups, and
        # trainers that share one node, need no network; the weight broadcast binds MEGADISTILL_HOST.
        spans_nodes = role.kind == "trainer" and len(node.trainers) < plan.trainer_world
        result[INTERFACE_VARIABLE] = (address if spans_nodes else LOOPBACK).interface
    result["MEGADISTILL_ATTEMPT"] = str(launch.attempt)
    result["PYTHONUNBUFFERED"] = "1"
    # What the run reads was in the cache when it was checked; no process asks the hub for something newer.
    result["HF_HUB_OFFLINE"] = "1"
    # Megatron and torch warn dozens of times at import of what no user of this project can change.
    result.setdefault("PYTHONWARNINGS", "ignore::UserWarning,ignore::FutureWarning")
    gpus = role.gpus
    if role.kind == "trainer":
        gpus = tuple(gpu for trainer in node.trainers for gpu in trainer.gpus)
        result |= {
            "RANK": str(role.index),
            "WORLD_SIZE": str(plan.trainer_world),
            "LOCAL_RANK": str(node.trainers.index(role)),
            "LOCAL_WORLD_SIZE": str(len(node.trainers)),
            "MASTER_ADDR": launch.master_address or launch.hosts[0],
            "MASTER_PORT": str(launch.master_port),
        }
        if gpus:
            # Megatron-LM insists on it for tensor and context parallelism on Hopper: else a product may start
            # before the transfer that it shall hide.
            result.setdefault("CUDA_DEVICE_MAX_CONNECTIONS", "1")
    elif config.rollout and config.rollout.publish == "ipc" and gpus:
        # An engine reads the first trainer's memory; its own GPUs come first.
        gpus = tuple(dict.fromkeys((*gpus, *node.trainers[0].gpus)))
    result["CUDA_VISIBLE_DEVICES"] = visible_gpus(gpus)
    if gpus:
        # One process runs per GPU, and each would otherwise start a thread for every core of the node.
        num_gpus = len({gpu for other in node.roles for gpu in other.gpus})
        result.setdefault("OMP_NUM_THREADS", str(threads_per_process(num_gpus)))
    else:
        result["OMP_NUM_THREADS"] = str(role.threads)
        keeps = role.kind == "trainer" and config.parallel.keep_heap
        result.setdefault("GLIBC_TUNABLES", f"{HUGE_PAGES}:{KEPT_HEAP}" if keeps else HUGE_PAGES)
    return result


def threads_per_process(num_processes: int) -> int:
    """Divide the cores that this job may use on this node among its processes."""
    cores = len(os.sched_getaffinity(0))
    # Without task/cgroup or task/affinity, the affinity also includes the cores of other jobs.
    allocated = int(os.environ.get("SLURM_CPUS_ON_NODE") or cores)
    return max(1, min(cores, allocated) // num_processes)


def visible_gpus(gpus: tuple[int, ...]) -> str:
    """CUDA_VISIBLE_DEVICES for a node's GPUs by their numbers, where the job may use only some of a node."""
    offered = os.environ.get("CUDA_VISIBLE_DEVICES")
    if offered is None or not gpus:
        return ",".join(map(str, gpus))
    names = [name for name in offered.split(",") if name]
    if len(names) <= max(gpus):
        raise ValueError(
            f"cluster.gpus_per_node: found a role on GPU {max(gpus)}, but this node offers the job "
            f"{len(names)} (CUDA_VISIBLE_DEVICES={offered})"
        )
    return ",".join(names[gpu] for gpu in gpus)
