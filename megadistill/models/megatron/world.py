"""The distributed setup of a trainer process: its rank, process groups and device."""

import itertools
import math
import os
import resource
from collections.abc import Iterator
from dataclasses import dataclass, field
from datetime import timedelta
from pathlib import Path

import torch
import torch.distributed as dist
from megatron.core import parallel_state
from megatron.core.process_groups_config import ProcessGroupCollection
from megatron.core.tensor_parallel.random import model_parallel_cuda_manual_seed

from megadistill.common.utils.cpu_matmuls import multiply_bf16_in_fp32, multiply_fp32_in_onednn
from megadistill.common.utils.processor import has_slow_mkl, multiplies_bf16
from megadistill.common.utils.rendezvous import await_first, open_store
from megadistill.config.schema import ParallelConfig
from megadistill.launch.layout import check_ep
from megadistill.models.megatron.compat.megatron_call import calls_megatron


@dataclass(frozen=True, slots=True, kw_only=True)
class World:
    """The device and process groups of this rank. All ranks use the same parallel layout."""

    device: torch.device
    groups: ProcessGroupCollection
    replica_group: dist.ProcessGroup
    """The tensor-, context- and pipeline-parallel ranks that work on the same sequences."""
    opened_here: bool
    """Whether `connect` initialized torch.distributed, in which case `disconnect` destroys it."""
    meetings: Iterator[int] = field(default_factory=itertools.count)
    """A counter that gives each call of `await_first` its own store key."""

    @property
    def rank(self) -> int:
        """The global rank. Rank 0 is the writer."""
        return dist.get_rank()

    @property
    def size(self) -> int:
        """The number of trainer processes."""
        return dist.get_world_size()

    @property
    def place(self) -> str:
        """This rank and its parallel coordinates, for error messages."""
        groups = self.groups
        return (
            f"rank {self.rank} of {self.size} (dp {groups.dp.rank()}, pp {groups.pp.rank()}, "
            f"cp {groups.cp.rank()}, tp {groups.tp.rank()}; {self.device})"
        )

    @property
    def is_leader(self) -> bool:
        """Whether this is the first rank of its replica."""
        return self.replica_group.rank() == 0

    def await_first(self) -> None:
        """Block on the host until rank 0 arrives.

        Waiting in NCCL would spin on the GPU, which colocated engines may be using.
        """
        if self.device.type != "cuda" or self.size == 1:
            return
        # Rank 0 can be several meetings ahead, because the root of an NCCL broadcast does not wait.
        await_first(f"meeting/{next(self.meetings)}")

    def release_memory(self, needed_bytes: float = math.inf) -> None:
        """Release PyTorch's cached memory on every GPU that has less than `needed_bytes` free.

        Must be called on all ranks.
        """
        if self.device.type == "cuda":
            if self.free_bytes() < needed_bytes:
                torch.cuda.empty_cache()
            dist.barrier()

    def free_bytes(self) -> int:
        """Measure the memory of this rank's GPU that no process holds."""
        return torch.cuda.mem_get_info(self.device)[0]

    def least(self, value: int) -> int:
        """Return the minimum of all ranks' values. Must be called on all ranks."""
        result = torch.tensor(value, device=self.device)
        dist.all_reduce(result, dist.ReduceOp.MIN)
        return int(result)

    @property
    def is_first_stage(self) -> bool:
        """Whether this rank holds the embedding."""
        return bool(self.groups.pp.rank() == 0)

    @property
    def is_last_stage(self) -> bool:
        """Whether this rank holds the output layer."""
        return bool(self.groups.pp.rank() == self.groups.pp.size() - 1)

    @property
    def is_reporting_rank(self) -> bool:
        """Whether this rank's results are included in sums over all ranks.

        Only the last stage has results, and its tensor-parallel ranks hold identical copies.
        """
        return self.is_last_stage and bool(self.groups.tp.rank() == 0)


@calls_megatron
def connect(
    parallel: ParallelConfig,
    *,
    device: torch.device,
    seed: int,
    timeout: timedelta,
    join_delay: timedelta = timedelta(),
) -> World:
    """Connect to the other trainer processes and create the parallel groups.

    RANK, WORLD_SIZE, MASTER_ADDR and MASTER_PORT describe the job; without them the process runs
    alone. CPUs use Gloo. GPUs use NCCL, and LOCAL_RANK or SLURM_LOCALID selects the device. Raises
    `ValueError` if the layout does not fit the number of processes. Rank 0 may join `join_delay`
    later than the others.

    Must be called on all ranks.
    """
    if device.type == "cuda":
        torch.cuda.set_device(_local_rank())
        device = torch.device("cuda", torch.cuda.current_device())
    else:
        if parallel.threads:  # Otherwise keep the launcher's setting.
            torch.set_num_threads(parallel.threads)
        if has_slow_mkl():
            multiply_fp32_in_onednn()
        if not multiplies_bf16():
            multiply_bf16_in_fp32()
    opened_here = not dist.is_initialized()
    if opened_here:
        _check_size(parallel, int(os.environ.get("WORLD_SIZE", "1")))
        _open(device, timeout, join_delay)
    _check_size(parallel, dist.get_world_size())
    parallel_state.initialize_model_parallel(
        parallel.tp,
        parallel.pp,
        context_parallel_size=parallel.cp,
        expert_model_parallel_size=parallel.ep,
        expert_tensor_parallel_size=1,  # An expert is never sharded.
        # Gloo groups are unused with NCCL, and they cannot connect on clusters where a node's name
        # resolves to its loopback address.
        create_gloo_process_groups=device.type != "cuda",
        distributed_timeout_minutes=max(1, int(timeout.total_seconds() / 60)),
    )
    groups = ProcessGroupCollection.use_mpu_process_groups()
    _seed(seed, groups)
    replica_group = _replica_group(groups, timeout)
    return World(device=device, groups=groups, replica_group=replica_group, opened_here=opened_here)


def disconnect(world: World) -> None:
    """Destroy the process groups that `connect` created.

    Must be called on all ranks.
    """
    parallel_state.destroy_model_parallel()
    if world.opened_here:
        dist.destroy_process_group()


def most_memory_gib(world: World) -> float:
    """Return the maximum over ranks of peak GPU memory since the last call, or of CPU RSS."""
    if world.device.type == "cuda":
        size = torch.cuda.max_memory_allocated(world.device)
        torch.cuda.reset_peak_memory_stats(world.device)
    else:
        pages = Path("/proc/self/statm").read_text(encoding="ascii").split()[1]
        size = int(pages) * resource.getpagesize()
    max_gib = torch.tensor(size / 2**30, device=world.device)
    dist.all_reduce(max_gib, dist.ReduceOp.MAX)
    return float(max_gib)


def pick_device(wanted: str, gpus_per_node: int) -> torch.device:
    """Resolve the `device` setting, where `auto` means a GPU if the cluster has any.

    Raises `ValueError` if a GPU is needed but PyTorch sees none.
    """
    name = wanted if wanted != "auto" else "cuda" if gpus_per_node > 0 else "cpu"
    if name == "cuda" and not torch.cuda.is_available():
        raise ValueError(
            f"device: {wanted} with cluster.gpus_per_node = {gpus_per_node} needs a GPU, but torch "
            f"{torch.__version__} sees none (torch.version.cuda is {torch.version.cuda}; None "
            "means a CPU-only build). Set device: cpu to run without one."
        )
    return torch.device(name)


def _open(device: torch.device, timeout: timedelta, join_delay: timedelta) -> None:
    backend = "nccl" if device.type == "cuda" else "gloo"
    if "RANK" in os.environ:
        rank, size = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
        store = open_store(rank, size, timeout, join_delay)
    else:
        # A single process uses an in-memory store, which needs no free port.
        rank, size = 0, 1
        store = dist.HashStore()  # type: ignore[attr-defined]
    dist.init_process_group(
        backend,
        store=store,
        rank=rank,
        world_size=size,
        timeout=timeout,
        # With a device, NCCL connects now, so network problems surface before the first step.
        device_id=device if device.type == "cuda" else None,
    )


def _replica_group(groups: ProcessGroupCollection, timeout: timedelta) -> dist.ProcessGroup:
    """Return this rank's replica. Megatron's model-parallel group omits context parallelism."""
    group: dist.ProcessGroup = groups.mp
    if groups.cp.size() > 1:
        replica_of = [0] * dist.get_world_size()
        dist.all_gather_object(replica_of, groups.dp.rank())
        created = [  # Every rank takes part in creating every group.
            dist.new_group([r for r, other in enumerate(replica_of) if other == index], timeout)
            for index in range(groups.dp.size())
        ]
        group = created[groups.dp.rank()]
    return group


def _check_size(parallel: ParallelConfig, size: int) -> None:
    model_size = parallel.tp * parallel.pp * parallel.cp
    expected = model_size * parallel.dp if parallel.dp else -(-size // model_size) * model_size
    if size != expected:
        raise ValueError(
            f"parallel: found {size} trainer processes for tp x pp x cp = {model_size} and "
            f"dp = {parallel.dp or 'any'}, expected {expected}"
        )
    check_ep(parallel, size)


def _seed(seed: int, groups: ProcessGroupCollection) -> None:
    """Seed the RNGs equally on replicas, and differently across pipeline stages and shards."""
    stage_seed = seed + 100 * groups.pp.rank()
    torch.manual_seed(stage_seed)
    model_parallel_cuda_manual_seed(stage_seed)


def _local_rank() -> int:
    for name in ("LOCAL_RANK", "SLURM_LOCALID"):
        if name in os.environ:
            return int(os.environ[name])
    return 0
