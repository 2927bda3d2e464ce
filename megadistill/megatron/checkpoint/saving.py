"""Writes a checkpoint while the run goes on: in a process that has the memory as it was at that moment.

Each rank forks a writer. The two share all pages, and what the trainer changes later is copied then, page
by page, so that the writer has no lower priority: it should be done before the next optimizer step. Whoever
has written leaves a receipt. With the receipts of all ranks the writer of rank 0 adds what makes the files a
checkpoint, so that the trainers need not meet again for it.
"""

import ctypes
import os
import pickle
import platform
import time
import warnings
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from multiprocessing import connection, get_context
from pathlib import Path
from typing import Any

import torch
from megatron.core.dist_checkpointing.strategies.filesystem_async import FileSystemWriterAsync
from torch.distributed.checkpoint.filesystem import SerializationFormat, _write_item

from megadistill.convert.safe_metadata import MetadataUnpickler
from megadistill.megatron.checkpoint.direct_file import DirectFile
from megadistill.support.atomic import atomic_file

Complete = Callable[[Mapping[str, str]], None]
"""Called by rank 0's writer when all is written, with the CRC-32 of the files that hold tensors."""

POLL_S = 0.05


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """What one rank writes into a checkpoint."""

    directory: Path
    rank: int
    num_ranks: int
    buckets: Sequence[Any]
    """Megatron's: file by file its path, its name and what goes into it."""
    writer: FileSystemWriterAsync
    metadata: Any
    """Of the whole checkpoint, on rank 0 only."""

    def receipt(self, rank: int) -> Path:
        return self.directory / f".written-{rank}"


class Saving:
    """A checkpoint under way."""

    def __init__(self, plan: Plan, complete: Complete) -> None:
        context = get_context("fork")
        self._report, report = context.Pipe(duplex=False)
        self._process = context.Process(target=_write, args=(plan, complete, report))
        with warnings.catch_warnings():
            # Of threads that the writer does not have: it never waits for them.
            warnings.simplefilter("ignore", DeprecationWarning)
            self._process.start()
        report.close()

    def is_done(self, *, wait: bool) -> bool:
        """Whether this rank has written its part, and rank 0 the checkpoint; raises `OSError` if it failed."""
        self._process.join(None if wait else 0)
        if self._process.exitcode is None:
            return False
        if self._process.exitcode:
            reason = self._report.recv() if self._report.poll() else "killed"
            raise OSError(f"the checkpoint could not be written: {reason}")
        return True


def _write(plan: Plan, complete: Complete, report: connection.Connection) -> None:
    """The writer's life."""
    try:
        _leave_free_memory()
        torch.set_num_threads(1)  # others died in the fork
        torch.serialization.set_crc32_options(False)  # the marks have them
        receipt = _write_files(plan)
        with atomic_file(plan.receipt(plan.rank)) as made:
            made.write_bytes(pickle.dumps(receipt))
        if plan.rank == 0:
            _finish(plan, complete)
    except BaseException as error:
        report.send(f"{type(error).__name__}: {error}")
        raise


def _leave_free_memory() -> None:
    """Give up the pages of the heap that hold nothing, so that they are the trainer's alone again.

    Its next activations lie there: shared, they would be copied 4 KiB at a time and be no huge pages after.
    """
    if platform.libc_ver()[0] == "glibc":
        ctypes.CDLL(None).malloc_trim(0)


def _write_files(plan: Plan) -> tuple[list[Any], dict[str, str]]:
    """Where in its file each item lies, as torch says it, and the files' CRC-32 by name."""
    places, crc32 = [], {}
    for path, name, (texts, tensors) in plan.buckets:
        with DirectFile(Path(path)) as stream:
            for item, data in (*texts, *tensors):
                how = name, SerializationFormat.TORCH_SAVE
                places.append(_write_item(plan.writer.transforms, stream, data, item, *how))
            crc32[name] = stream.finish()
    return places, crc32


def _finish(plan: Plan, complete: Complete) -> None:
    """Wait for the other ranks' writers, and make a checkpoint of it all."""
    results, crc32 = [], {}
    trainer = os.getppid()
    for rank in range(plan.num_ranks):
        while not plan.receipt(rank).exists():
            if os.getppid() != trainer:
                raise RuntimeError("the trainer is gone")
            time.sleep(POLL_S)
        with plan.receipt(rank).open("rb") as stream:
            written, own_crc32 = MetadataUnpickler(stream, plan.receipt(rank)).load()
        results.append(written)
        crc32.update(own_crc32)
    plan.writer.finish(plan.metadata, results)
    for rank in range(plan.num_ranks):
        plan.receipt(rank).unlink()
    complete(crc32)
