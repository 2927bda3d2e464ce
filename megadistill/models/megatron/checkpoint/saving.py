"""Asynchronous checkpoint writing, in a forked process that sees a snapshot of the memory.

Each rank forks a writer. The two share their pages copy-on-write, so the writer runs at normal
priority: it should finish before the next optimizer step makes the trainer copy them. Each writer
leaves a receipt file when it is done. Rank 0's writer waits for all receipts and then writes the
metadata that completes the checkpoint, so the trainers need no further collective. One
checkpoint is written at a time.
"""

import ctypes
import gc
import os
import pickle
import platform
import signal
import time
import warnings
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from multiprocessing import connection, get_context
from pathlib import Path

import torch
from torch.distributed.checkpoint.default_planner import create_default_global_save_plan
from torch.distributed.checkpoint.filesystem import FileSystemWriter
from torch.distributed.checkpoint.metadata import MetadataIndex
from torch.distributed.checkpoint.planner import SavePlan, WriteItem
from torch.distributed.checkpoint.storage import WriteResult

from megadistill.common.utils.atomic import atomic_file
from megadistill.models.convert.chunks import ItemData, LazySavePlanner
from megadistill.models.convert.safe_metadata import MetadataUnpickler, PortableFileSystemWriter
from megadistill.models.megatron.checkpoint.direct_file import DirectFileSystem

Complete = Callable[[Mapping[str, str]], None]
"""A callback that rank 0's writer calls at the end, with the CRC-32 of each tensor file."""

POLL_S = 0.05


@dataclass(frozen=True, slots=True, kw_only=True)
class RankSavePlan:
    """One rank's share of a checkpoint."""

    directory: Path
    rank: int
    num_ranks: int
    items: list[WriteItem]
    data: Mapping[MetadataIndex, ItemData]
    """The contents of each item, in host memory."""

    def receipt(self, rank: int) -> Path:
        return self.directory / f".written-{rank}"


class Saving:
    """A checkpoint that is being written in the background."""

    def __init__(self, plan: RankSavePlan, complete: Complete) -> None:
        context = get_context("fork")
        self._report, report = context.Pipe(duplex=False)
        self._process = context.Process(target=_write, args=(plan, complete, report))
        with warnings.catch_warnings(), _without_collector():
            # Python warns about forking with threads, but the writer never waits for any of them.
            warnings.simplefilter("ignore", DeprecationWarning)
            self._process.start()
        report.close()

    def is_done(self, *, wait: bool) -> bool:
        """Return whether this rank's writer has finished, and raise `OSError` if it failed.

        On rank 0, a finished writer means that the whole checkpoint is complete.
        """
        self._process.join(None if wait else 0)
        if self._process.exitcode is None:
            return False
        if self._process.exitcode:
            reason = self._reason(self._process.exitcode)
            raise OSError(f"The checkpoint could not be written: {reason}")
        return True

    def _reason(self, exit_code: int) -> str:
        with suppress(EOFError):  # A closed pipe also counts as readable.
            if self._report.poll():
                return str(self._report.recv())
        if exit_code > 0:
            return f"its writer ended with exit code {exit_code}."
        reason = f"its writer was killed by {signal.Signals(-exit_code).name}."
        if exit_code == -signal.SIGKILL:
            reason += " The job may be out of host memory; `megadistill plan` shows what it needs."
        return reason


@contextmanager
def _without_collector() -> Iterator[None]:
    """Turn the garbage collector off in this block, and for good in any process forked within it.

    It would free the trainer's unreachable objects, and CUDA aborts if a fork frees its tensors.
    """
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_enabled:
            gc.enable()


def _write(plan: RankSavePlan, complete: Complete, report: connection.Connection) -> None:
    """Write this rank's files and receipt. This is the main function of the writer process."""
    try:
        _release_free_heap()
        torch.set_num_threads(1)  # The thread pool does not survive a fork.
        torch.serialization.set_crc32_options(False)  # `DirectFile` checksums each whole file.
        receipt = _write_files(plan)
        with atomic_file(plan.receipt(plan.rank)) as temporary:
            temporary.write_bytes(pickle.dumps(receipt))
        if plan.rank == 0:
            _finish(plan, complete)
    except BaseException as error:
        report.send(f"{type(error).__name__}: {error}")
        raise


def _release_free_heap() -> None:
    """Release the writer's unused heap pages, so that the trainer owns them exclusively again.

    The trainer's next activations go there. Shared pages would be copied 4 KiB at a time, which
    also breaks up huge pages.
    """
    if platform.libc_ver()[0] == "glibc":
        ctypes.CDLL(None).malloc_trim(0)


def _write_files(plan: RankSavePlan) -> tuple[SavePlan, list[WriteResult], dict[str, str]]:
    """Write this rank's file, and return its items, their places in it, and its CRC-32 by name."""
    files = DirectFileSystem()
    # `DirectFile` syncs itself, and copying ahead would use CUDA, which does not survive a fork.
    writer = FileSystemWriter(plan.directory, sync_files=False, per_thread_copy_ahead=0)
    writer.fs = files
    writer.set_up_storage_writer(plan.rank == 0, rank=plan.rank, use_collectives=False)
    local_plan = writer.prepare_local_plan(SavePlan(plan.items))
    planner = LazySavePlanner(lambda item: plan.data[item.index])
    results = writer.write_data(local_plan, planner).wait()
    return local_plan, results, files.crc32


def _finish(plan: RankSavePlan, complete: Complete) -> None:
    """Wait for the other ranks' writers, then write the metadata that completes the checkpoint."""
    local_plans = []
    results = []
    crc32 = {}
    trainer_pid = os.getppid()
    for rank in range(plan.num_ranks):
        while not plan.receipt(rank).exists():
            if os.getppid() != trainer_pid:
                raise RuntimeError("the trainer exited before all ranks had written their files")
            time.sleep(POLL_S)
        with plan.receipt(rank).open("rb") as stream:
            local_plan, written, rank_crc32 = MetadataUnpickler(stream, plan.receipt(rank)).load()
        local_plans.append(local_plan)
        results.append(written)
        crc32.update(rank_crc32)
    _, metadata = create_default_global_save_plan(local_plans, rewrite_index_hints=False)
    PortableFileSystemWriter(plan.directory).finish(metadata, results)
    for rank in range(plan.num_ranks):
        plan.receipt(rank).unlink()
    complete(crc32)
