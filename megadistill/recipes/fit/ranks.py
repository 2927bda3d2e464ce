"""The processes that divide the rows of a fit among them, each with one device.

On one machine, a fit spawns its own. Otherwise, a launcher starts them and sets `RANK`,
`WORLD_SIZE` and the other variables of torch.distributed: `slurm/fit.sh` or `torchrun`.
"""

import atexit
import logging
import multiprocessing
import os
import pickle
import signal
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from datetime import timedelta
from functools import partial
from multiprocessing.queues import SimpleQueue
from pathlib import Path

import torch
import torch.distributed as dist
from torch import Tensor
from torch.multiprocessing.spawn import ProcessException

from megadistill.common.utils.cpu_matmuls import fast_fp32_matmuls
from megadistill.common.utils.rendezvous import await_first, open_store
from megadistill.launch.foreign_launchers import LAUNCHER_VARIABLE
from megadistill.launch.runtime.compile_caches import compile_caches
from megadistill.launch.runtime.node_context import LOCALHOST, free_port
from megadistill.launch.runtime.roles import threads_per_process

TIMEOUT = timedelta(hours=6)
"""How long the others wait for rank 0, which samples the answers and writes the model alone."""
COLLECTIVE_TIMEOUT = {"nccl": timedelta(minutes=20), "gloo": timedelta(hours=2)}
"""How long a collective may take, and thus how long a stalled GPU or link holds up the fit."""
EXIT_S = 15
"""How long the shutdown of Python may take in a rank that has failed."""


@dataclass(frozen=True, slots=True)
class Ranks:
    """This process's place among all. The default is a single process on the CPU."""

    rank: int = 0
    size: int = 1
    device: torch.device = field(default_factory=lambda: torch.device("cpu"))

    @property
    def is_first(self) -> bool:
        return self.rank == 0

    def share[T](self, items: Sequence[T]) -> list[T]:
        """Return the items that this rank works on."""
        return list(items[self.rank :: self.size])

    def sum_(self, tensor: Tensor) -> None:
        """Replace a tensor on this rank's device by its sum over all ranks."""
        if self.size > 1:
            dist.all_reduce(tensor)

    def total(self, count: int) -> int:
        """Return the sum of a number over all ranks."""
        tensor = torch.tensor([count], dtype=torch.long, device=self.device)
        self.sum_(tensor)
        return int(tensor.item())

    def barrier(self) -> None:
        """Wait for all ranks, within the timeout of a collective."""
        self.total(0)

    def of_first(self, number: int) -> int:
        """Return rank 0's number, which also waits for all ranks. Only rank 0 may be hours late."""
        if self.size > 1:
            await_first("fit/first", TIMEOUT)
        return self.total(number if self.is_first else 0)

    def exists(self, file: Path) -> bool:
        """Return whether rank 0 finds `file`, which also waits for all ranks.

        The others must not look: NFS remembers a missing file after rank 0 has written it.
        """
        return bool(self.of_first(self.is_first and file.exists()))


RankWork = Callable[[Ranks], object]


def is_first_process() -> bool:
    """Return whether this process is rank 0, or the one that spawns it."""
    return not _has_launcher() or int(os.environ["RANK"]) == 0


def local_ranks() -> int:
    """Return the number of ranks on this node. A launcher that does not say has only one node."""
    if not _has_launcher():
        return 1
    return int(os.environ.get("LOCAL_WORLD_SIZE", os.environ["WORLD_SIZE"]))


@contextmanager
def outside_launcher() -> Iterator[None]:
    """Hide the launcher's variables from subprocesses. vLLM would take its store for its own."""
    names = [name for name in os.environ if LAUNCHER_VARIABLE.fullmatch(name)]
    hidden = {name: os.environ.pop(name) for name in names}
    try:
        yield
    finally:
        os.environ |= hidden


def on_all_ranks(work: RankWork, gpus: int, cpu_ranks: int = 1, shared: Path | None = None) -> None:
    """Call `work` once per GPU, or else in up to `cpu_ranks` processes that divide the threads.

    A single rank runs in this process, as does a launcher's. `work` must be picklable. A launcher's
    ranks on several nodes get their token through the directory `shared`.
    """
    with all_ranks(gpus, cpu_ranks, shared) as run:
        run(work)


@contextmanager
def all_ranks(
    gpus: int, cpu_ranks: int = 1, shared: Path | None = None
) -> Iterator[Callable[[RankWork], object]]:
    """Yield a function like `on_all_ranks`. A launcher's ranks meet now, as that has a timeout."""
    os.environ |= compile_caches(os.environ)
    size = gpus or min(cpu_ranks, torch.get_num_threads())
    if size == 1 or _has_launcher():
        with _joined(gpu=gpus > 0, shared=shared) as ranks, fast_fp32_matmuls():
            yield lambda work: work(ranks)
    else:
        yield partial(_spawn, size=size, gpu=gpus > 0)


def _has_launcher() -> bool:
    return "RANK" in os.environ and int(os.environ.get("WORLD_SIZE", "1")) > 1


def _spawn(work: RankWork, size: int, *, gpu: bool) -> None:
    errors: SimpleQueue[Exception] = multiprocessing.get_context("spawn").SimpleQueue()
    level = logging.getLogger(__package__).getEffectiveLevel()
    variables = {
        "GROUP_RANK": "0",
        "WORLD_SIZE": str(size),
        "LOCAL_WORLD_SIZE": str(size),
        "MASTER_ADDR": LOCALHOST,
        "MASTER_PORT": str(free_port()),
    }
    # Sending the objects themselves would make each rank wait for the previous one's imports.
    arguments = (pickle.dumps(work), variables, level, errors)
    run = partial(_run_rank, gpu=gpu)
    try:
        torch.multiprocessing.spawn(run, arguments, nprocs=size)  # type: ignore[attr-defined,no-untyped-call]
    except ProcessException:
        if errors.empty():
            raise
        raise errors.get() from None


def _run_rank(
    local_rank: int,
    work: bytes,
    variables: dict[str, str],
    level: int,
    errors: SimpleQueue[Exception],
    *,
    gpu: bool,
) -> None:
    """Run one rank. Bad input or a full disk goes to `errors`, to be reported like one rank's."""
    local_size = int(variables["LOCAL_WORLD_SIZE"])
    os.environ |= variables | {"RANK": str(local_rank), "LOCAL_RANK": str(local_rank)}
    logging.basicConfig(format="%(message)s")
    logging.getLogger(__package__).setLevel(level)
    torch.set_num_threads(_rank_threads(local_size, gpu=gpu))
    with _joined(gpu=gpu) as ranks, fast_fp32_matmuls():
        try:
            pickle.loads(work)(ranks)
        except (ValueError, OSError) as error:
            errors.put(error)  # Once this rank has left, the others fail too.
            raise


def _rank_threads(size: int, *, gpu: bool) -> int:
    """Return the threads of each of `size` spawned ranks."""
    if gpu:  # With GPUs, OMP_NUM_THREADS is already one process's share of the cores.
        return min(torch.get_num_threads(), threads_per_process(size))
    return max(1, torch.get_num_threads() // size)


@contextmanager
def _joined(*, gpu: bool, shared: Path | None = None) -> Iterator[Ranks]:
    device = torch.device("cpu")
    if gpu:
        device = torch.device("cuda", int(os.environ.get("LOCAL_RANK", "0")))
        torch.cuda.set_device(device)
    if not _has_launcher():
        yield Ranks(device=device)
        return
    size = int(os.environ["WORLD_SIZE"])
    backend = "nccl" if gpu else "gloo"
    rank = int(os.environ["RANK"])
    store = open_store(rank, size, TIMEOUT, shared=shared)
    timeout = COLLECTIVE_TIMEOUT[backend]
    dist.init_process_group(backend, timeout=timeout, store=store, rank=rank, world_size=size)
    try:
        yield Ranks(rank, size, device)
    except BaseException:
        # NCCL cannot destroy a group while other ranks wait in a collective, and those are stopped
        # only once this process has exited. Its destructor can block too, so SIGALRM ends that.
        atexit.register(signal.alarm, EXIT_S)
        raise
    dist.destroy_process_group()
