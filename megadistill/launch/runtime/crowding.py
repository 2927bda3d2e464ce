"""Recovery from keeping too much on a GPU.

The trainer estimates what fits, and notes its choice. If a GPU then runs out of memory, the nodes
start another attempt within the same job, and the models take turns for the rest of the run.
"""

import re
from collections.abc import Iterable
from pathlib import Path

from megadistill.launch.rundir import RunDir
from megadistill.launch.runtime.processes import TAIL_BYTES

OUT_OF_MEMORY = re.compile(rb"(?i)\bcuda\b.*out.of.memory|_ALLOC_FAILED")
"""Matches the errors of PyTorch, vLLM's allocator, NCCL, cuBLAS and cuDNN."""


def note_residency(run: RunDir, *, keeps_more: bool) -> None:
    """Record whether this attempt keeps more on the GPUs than it has to."""
    if keeps_more:
        _resident_file(run).touch()
    else:
        _resident_file(run).unlink(missing_ok=True)


def note_crowding(run: RunDir, logs: Iterable[Path]) -> bool:
    """Make later attempts take turns if one of these roles lacked memory that this would free.

    Returns whether one did.
    """
    if not _resident_file(run).exists() or not any(map(_ran_out_of_memory, logs)):
        return False
    crowded_file(run).touch()
    return True


def crowded_file(run: RunDir) -> Path:
    """Return the file that exists once an attempt has kept too much on a GPU."""
    return run.path / "state" / "crowded"


def _ran_out_of_memory(log: Path) -> bool:
    with log.open("rb") as stream:
        stream.seek(max(0, log.stat().st_size - 4 * TAIL_BYTES))
        return OUT_OF_MEMORY.search(stream.read()) is not None


def _resident_file(run: RunDir) -> Path:
    return run.path / "control" / "resident"
