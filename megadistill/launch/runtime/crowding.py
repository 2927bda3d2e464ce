"""Recovery from keeping too much on a GPU.

The trainer estimates what fits, and notes its choice. If a GPU then runs out of memory, the nodes
start another attempt within the same job, and the models take turns for the rest of the run.
"""

import re
from pathlib import Path

from megadistill.launch.rundir import RunDir
from megadistill.launch.runtime.processes import TAIL_BYTES
from megadistill.types import Residency

OUT_OF_MEMORY = re.compile(rb"(?i)\bcuda\b.*out.of.memory|_ALLOC_FAILED")
"""Matches the errors of PyTorch, vLLM's allocator, NCCL, cuBLAS and cuDNN."""


def note_residency(run: RunDir, residency: Residency) -> None:
    """Record whether this attempt keeps more on the GPUs than it has to."""
    if residency == "none":
        _resident_file(run).unlink(missing_ok=True)
    else:
        _resident_file(run).touch()


def is_crowding(run: RunDir, log: Path) -> bool:
    """Return whether the role that wrote `log` lacked memory that taking turns would free."""
    if not _resident_file(run).exists():
        return False
    with log.open("rb") as stream:
        stream.seek(max(0, log.stat().st_size - 4 * TAIL_BYTES))
        return OUT_OF_MEMORY.search(stream.read()) is not None


def note_crowding(run: RunDir) -> None:
    """Make the models take turns in all later attempts."""
    _crowded_file(run).touch()
    note_residency(run, "none")


def was_crowded(run: RunDir) -> bool:
    """Return whether an earlier attempt kept too much on a GPU."""
    return _crowded_file(run).exists()


def _resident_file(run: RunDir) -> Path:
    return run.path / "control" / "resident"


def _crowded_file(run: RunDir) -> Path:
    return run.path / "state" / "crowded"
