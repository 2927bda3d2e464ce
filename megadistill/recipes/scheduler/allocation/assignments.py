"""The files through which a pipeline's driver gives work to the nodes of its job.

    SHARD/launch-ID/node-1/7.json    assignment 7, which the driver writes for node 1
    SHARD/launch-ID/node-1/7.stop    the driver asks the node to save that work and end it
    SHARD/launch-ID/node-1/7.ended   the node has ended it; holds the node's own error, if any
    SHARD/launch-ID/node-1/lost      node 0 no longer gets this node's heartbeats
    SHARD/launch-ID/node-0/requeue   the driver asks node 0 to requeue the job; holds the reason

SHARD is the shard of the pipeline's command, and every start of the job has another ID. Readers
list the directory, because NFS would remember that a file was missing.
"""

import json
from collections.abc import Collection
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Self

from megadistill.common.utils.atomic import write_atomic
from megadistill.common.utils.json_files import read_as
from megadistill.launch.runtime.node_context import NodeContext

POLL_S = 0.2
LOST = "lost"
REQUEUE = "requeue"


@dataclass(frozen=True, slots=True, kw_only=True)
class ShardWork:
    """All tries of one shard."""

    folder: Path
    tries: int
    gpus: tuple[int, ...]
    """Indices into the GPUs that the job has on the node."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RunWork:
    """One node's part of one attempt of a training run."""

    run: Path
    context: NodeContext
    log: Path


@dataclass(frozen=True, slots=True)
class Assignment:
    """The contents of an assignment's file."""

    work: ShardWork | RunWork


def launch_directory(shard: Path, context: NodeContext) -> Path:
    """Return the directory of this start of the job."""
    return shard / f"launch-{context.launch_id}"


def read_work(file: Path) -> ShardWork | RunWork:
    """Read an assignment."""
    assignment = read_as(Assignment, file)
    assert assignment is not None
    return assignment.work


@dataclass(frozen=True, slots=True)
class Inbox:
    """The assignments of one node."""

    path: Path

    @classmethod
    def of(cls, launch: Path, node: int) -> Self:
        launch.mkdir(mode=0o700, exist_ok=True)
        path = launch / f"node-{node}"
        path.mkdir(mode=0o700, exist_ok=True)
        return cls(path)

    def file(self, number: int) -> Path:
        return self.path / f"{number}.json"

    def assign(self, number: int, work: ShardWork | RunWork) -> None:
        text = json.dumps(asdict(Assignment(work)), default=str)
        write_atomic(self.file(number), text, sync=False)

    def ask_to_stop(self, number: int) -> None:
        (self.path / f"{number}.stop").touch(mode=0o600)

    def report_end(self, number: int, error: str) -> None:
        write_atomic(self.path / f"{number}.ended", error, sync=False)

    def mark_lost(self) -> None:
        (self.path / LOST).touch(mode=0o600)

    def ask_to_requeue(self, reason: str) -> None:
        write_atomic(self.path / REQUEUE, reason, sync=False)

    def requeue_reason(self) -> str | None:
        file = self.path / REQUEUE
        return file.read_text(encoding="utf-8") if file.exists() else None

    def assigned(self) -> set[int]:
        return self._numbers("json")

    def asked_to_stop(self) -> set[int]:
        return self._numbers("stop")

    def ended(self, numbers: Collection[int]) -> dict[int, str]:
        """Return the node's error, or "", for each of these assignments that has ended."""
        if (self.path / LOST).exists():  # Only node 0 writes it and asks for it.
            return dict.fromkeys(numbers, "")
        ended = self._numbers("ended").intersection(numbers)
        return {n: (self.path / f"{n}.ended").read_text(encoding="utf-8") for n in ended}

    def _numbers(self, suffix: str) -> set[int]:
        return {int(file.stem) for file in self.path.glob(f"[0-9]*.{suffix}")}
