"""The command line and the environment of a role."""

import os
import sys
from collections.abc import Callable, Mapping
from dataclasses import dataclass

from megadistill.config import RunConfig
from megadistill.launch.foreign_launchers import without_launcher
from megadistill.launch.layout import Layout, NodePlan, Role
from megadistill.launch.rundir import RunDir
from megadistill.launch.runtime.network import INTERFACE_VARIABLE, LOOPBACK, NodeAddress

RoleCommand = Callable[[RunDir, Role], list[str]]
"""Builds the command line of a role."""


def role_command(run: RunDir, role: Role) -> list[str]:
    """Build the command line of a role. Tests substitute another function."""
    if role.kind == "trainer":
        return [sys.executable, "-m", "megadistill.trainer", str(run.path)]
    module = (
        f"megadistill.inference.rollout.{'vllm' if role.kind == 'engine' else 'teacher'}_server"
    )
    return [sys.executable, "-m", module, str(run.path), "--index", str(role.index)]


@dataclass(frozen=True, slots=True, kw_only=True)
class Launch:
    """The parameters of one attempt, which node 0 chooses and shares with the other nodes."""

    launch_id: str
    attempt: int
    master_port: int
    hosts: tuple[str, ...] = ()
    """Host names of the nodes, in order. The first one hosts the trainers' rendezvous."""
    roles: tuple[str, ...] = ()
    """A human-readable description of each node's roles."""
    master_address: str = ""
    """The IP address at which the other nodes reach node 0. If empty, its host name is used."""


HUGE_PAGES = "glibc.malloc.hugetlb=1"
"""Use huge pages for the large tensors that a CPU run keeps reallocating; about 20% faster."""
KEPT_HEAP = "glibc.malloc.mmap_threshold=4294967296:glibc.malloc.trim_threshold=17179869184"
"""Keep up to 16 GiB of freed memory in the process, so that each step reuses mapped pages.

With SmolLM2-135M this is about 10% faster and costs 0.7 GiB per trainer.
"""
KERNEL_CACHES = {"ONEDNN_PRIMITIVE_CACHE_CAPACITY": "64", "LRU_CACHE_CAPACITY": "64"}
"""The sizes of oneDNN's and PyTorch's caches of bf16 kernels for CPUs.

Packed batches keep bringing new shapes. With SmolLM2-135M, the default sizes grew a trainer from
6 to 12 GiB in 200 steps.
"""
EXACT_PINNED_SIZES = "pinned_max_round_threshold_mb:1"
"""Do not round pinned tensors up to a power of two, which adds 37% to an offloaded Qwen3-8B."""
EXPANDABLE_SEGMENTS = "expandable_segments:True"
"""Keep models that take turns on a nearly full GPU from fragmenting its memory."""


def role_environment(
    role: Role,
    config: RunConfig,
    plan: Layout,
    *,
    node: NodePlan,
    launch: Launch,
    address: NodeAddress | None = None,
) -> dict[str, str]:
    """Build a role's environment: the node's variables, the rendezvous, and GPUs or CPU threads.

    As under torchrun, each trainer sees all trainer GPUs of its node and uses the one at index
    LOCAL_RANK. Other roles see only their own GPUs. A CPU run sees no GPU, even if Slurm allocated
    some. The role listens at `address`, or at the node's host name if that is None.
    """
    environment = without_launcher(os.environ)
    environment["MEGADISTILL_HOST"] = launch.hosts[node.node]
    if address is not None:
        environment["MEGADISTILL_HOST"] = address.ip
        # By default, Gloo listens on whatever the node's name resolves to. An engine's internal
        # groups and single-node trainers need no network. Weight sync binds MEGADISTILL_HOST.
        spans_nodes = role.kind == "trainer" and len(node.trainers) < plan.trainer_world
        environment[INTERFACE_VARIABLE] = (address if spans_nodes else LOOPBACK).interface
    environment["MEGADISTILL_ATTEMPT"] = str(launch.attempt)
    environment["PYTHONUNBUFFERED"] = "1"
    # The preflight checks cached every input, so no process should ask the Hub for a newer one.
    environment["HF_HUB_OFFLINE"] = "1"
    # Megatron and torch emit dozens of warnings on import that users cannot act on.
    environment.setdefault("PYTHONWARNINGS", "ignore::UserWarning,ignore::FutureWarning")
    gpus = role.gpus
    if role.kind == "trainer":
        gpus = tuple(gpu for trainer in node.trainers for gpu in trainer.gpus)
        environment |= {
            "RANK": str(role.index),
            "WORLD_SIZE": str(plan.trainer_world),
            "LOCAL_RANK": str(node.trainers.index(role)),
            "LOCAL_WORLD_SIZE": str(len(node.trainers)),
            "MASTER_ADDR": launch.master_address or launch.hosts[0],
            "MASTER_PORT": str(launch.master_port),
        }
        if gpus:
            # Megatron-LM requires this for tensor and context parallelism on Hopper. Otherwise a
            # matmul may start before the communication that it should overlap.
            environment.setdefault("CUDA_DEVICE_MAX_CONNECTIONS", "1")
            # Transformer Engine refers to a cuBLAS function that torch's release lacks. It never
            # calls it there, but loads only with lazy binding.
            environment.pop("LD_BIND_NOW", None)
            environment |= _allocator_settings(config, environment)
    elif role.kind == "engine" and config.rollout and config.rollout.weight_sync == "ipc" and gpus:
        # The engine maps the first trainer's memory, so it must see that GPU after its own.
        gpus = tuple(dict.fromkeys((*gpus, *node.trainers[0].gpus)))
    environment["CUDA_VISIBLE_DEVICES"] = visible_gpus(gpus)
    if gpus:
        # One process runs per GPU, and each would otherwise start a thread for every core.
        num_gpus = len({gpu for other in node.roles for gpu in other.gpus})
        environment.setdefault("OMP_NUM_THREADS", str(threads_per_process(num_gpus)))
    else:
        environment["OMP_NUM_THREADS"] = str(role.threads)
        keep_heap = role.kind == "trainer" and config.parallel.keep_heap
        environment.setdefault(
            "GLIBC_TUNABLES", f"{HUGE_PAGES}:{KEPT_HEAP}" if keep_heap else HUGE_PAGES
        )
        if role.kind == "trainer":
            environment = KERNEL_CACHES | environment
    return environment


def _allocator_settings(config: RunConfig, environment: Mapping[str, str]) -> dict[str, str]:
    """Return the allocator's variable with our settings before the user's."""
    older = "PYTORCH_CUDA_ALLOC_CONF"  # If this one is set, PyTorch ignores the other.
    name = older if older in environment else "PYTORCH_ALLOC_CONF"
    segments = EXPANDABLE_SEGMENTS if config.student.offload else None
    return {name: ",".join(filter(None, [EXACT_PINNED_SIZES, segments, environment.get(name)]))}


def threads_per_process(num_processes: int) -> int:
    """Divide the cores that this job may use on this node among its processes."""
    cores = len(os.sched_getaffinity(0))
    # Without task/cgroup or task/affinity, the affinity also includes the cores of other jobs.
    allocated = int(os.environ.get("SLURM_CPUS_ON_NODE") or cores)
    return max(1, min(cores, allocated) // num_processes)


def visible_gpus(gpus: tuple[int, ...]) -> str:
    """Translate node-local GPU indices into a value for CUDA_VISIBLE_DEVICES.

    The indices are relative to the GPUs allocated to the job, which may be only part of the node.
    """
    visible = os.environ.get("CUDA_VISIBLE_DEVICES")
    if visible is None or not gpus:
        return ",".join(map(str, gpus))
    devices = [name for name in visible.split(",") if name]
    if len(devices) <= max(gpus):
        raise ValueError(
            f"cluster.gpus_per_node: the layout needs GPU {max(gpus)}, but the job has only "
            f"{len(devices)} GPU(s) on this node (CUDA_VISIBLE_DEVICES={visible})"
        )
    return ",".join(devices[gpu] for gpu in gpus)
