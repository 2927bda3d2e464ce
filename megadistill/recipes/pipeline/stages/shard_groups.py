"""Lets the process of one shard continue with other shards of its stage, which saves their starts.

Each shard keeps its own key and output, so the work still resumes shard by shard. The stage starts
as many processes as it has workers, from the front of the group. A process that has finished takes
unstarted shards from the back. If it fails on one, that shard later gets its own process.
"""

import json
import logging
import os
import socket
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from megadistill.common.utils.atomic import write_atomic
from megadistill.common.utils.locks import held_lock
from megadistill.launch.workflow.shards import Shard, ShardArguments, ShardFolder

log = logging.getLogger(__name__)

WAITING = "MEGADISTILL_WAITING_SHARDS"
"""The environment variable with the keys of the shards that a process may continue with."""


def grouped(
    *groups: Sequence[Shard[Any]], workers: int, can_reload: bool = True
) -> list[Shard[Any]]:
    """List the shards of a stage, given groups of shards that have the same function.

    The first `workers` shards of every group come first, and always get their own processes.
    Without `can_reload`, every shard does.
    """
    if not can_reload:
        return [shard for group in groups for shard in group]
    first: list[Shard[Any]] = []
    later: list[Shard[Any]] = []
    for group in groups:
        waiting = {WAITING: " ".join(shard.key for shard in group[workers:])}
        shards = [replace(shard, environment={**shard.environment, **waiting}) for shard in group]
        first += shards[:workers]
        later += shards[workers:]
    return first + later


def may_continue() -> bool:
    """Return whether this process belongs to a group with more shards than workers."""
    return bool(os.environ.get(WAITING))


def run_group[Arguments: ShardArguments](
    directory: Path,
    arguments: Arguments,
    run: Callable[[Path, Arguments], None],
    can_run: Callable[[Arguments], bool] = lambda _: True,
) -> None:
    """Call `run` for this process's shard, and then for waiting shards while `can_run` agrees."""
    if not may_continue():
        run(directory, arguments)
        return
    own = ShardFolder(directory.parent)
    _finish(own, arguments, run)
    for key in reversed(os.environ[WAITING].split()):
        folder = ShardFolder(own.path.with_name(key))
        if folder.done_file.exists() or any(folder.path.glob("try-*.log")):
            continue
        call = folder.read()
        other = type(arguments).model_validate(call["arguments"])
        if not can_run(other):
            return  # Skipping it would make a free worker wait for a shard in front of it.
        try:
            # Unlike the lock, this also excludes other nodes on a file system without locks.
            folder.running_file.touch(exist_ok=False)
        except FileExistsError:
            continue
        with held_lock(folder.running_file):
            if not folder.done_file.exists():
                log.info("Continuing with %s", call["name"])
                _finish(folder, other, run)


def _finish[Arguments: ShardArguments](
    folder: ShardFolder, arguments: Arguments, run: Callable[[Path, Arguments], None]
) -> None:
    start = time.time()
    run(folder.output, arguments)
    done = {"seconds": round(time.time() - start, 3), "host": socket.gethostname()}
    write_atomic(folder.done_file, json.dumps(done))
