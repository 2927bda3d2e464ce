"""Shards that run a `megadistill` command line, as campaign stages and `on_export` work do."""

import os
import runpy
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from megadistill.config.cluster import ClusterConfig, CpuJobsConfig
from megadistill.config.variables import expand_argument
from megadistill.config.work import WorkConfig
from megadistill.launch.workflow.shards import Shard, ShardArguments, shard_function


class CommandArguments(ShardArguments):
    """A `megadistill` command line."""

    words: tuple[str, ...]
    depends: Any = None
    """Any JSON value that is hashed into the shard's key."""


@shard_function("launch.commands:run_command")
def run_command(directory: Path, arguments: CommandArguments) -> None:
    """Run a command line in this process, with this node's values of its variables."""
    words = (word if os.path.lexists(word) else expand_argument(word) for word in arguments.words)
    sys.argv = ["megadistill", *words]
    try:
        runpy.run_module("megadistill", run_name="__main__")
    except SystemExit as error:
        if error.code:
            raise


def command_shard(
    words: Sequence[str], *, label: str = "", depends: Any = None
) -> Shard[CommandArguments]:
    """Return a shard that runs a command line. `depends` is hashed into its key."""
    arguments = CommandArguments(words=tuple(words), depends=depends)
    return Shard(function=run_command, arguments=arguments, label=label)


def work_shards(
    work: WorkConfig, *, label: str, config: Path, depends: Any = None
) -> list[Shard[CommandArguments]]:
    """Return one shard per command line of `work`.

    `config` is the stored copy of its config file, if it has one. `depends` is hashed into the
    keys.
    """
    count = max(work.array, 1)
    shards = []
    for index in range(count):
        words = [work.command, *([str(config)] if work.config is not None else [])]
        placeholders = {"{shard}": str(index), "{shards}": str(count)} if work.array else {}
        words += [fill(word, placeholders) for word in work.args]
        shard_label = f"{label}-{index}" if work.array else label
        shards.append(command_shard(words, label=shard_label, depends=depends))
    return shards


def fill(word: str, marks: Mapping[str, str]) -> str:
    """Replace each placeholder in `word` with its text, leaving other braces unchanged."""
    for placeholder, text in marks.items():
        word = word.replace(placeholder, text)
    return word


def with_resources(cluster: ClusterConfig, work: WorkConfig) -> ClusterConfig:
    """Return `cluster` with the work's `resources` applied."""
    resources = work.resources.model_dump(exclude_none=True)
    if cluster.cpu_jobs is not None:  # A stage's own settings apply with and without GPUs.
        overrides = {
            key: value for key, value in resources.items() if key in CpuJobsConfig.model_fields
        }
        resources["cpu_jobs"] = cluster.cpu_jobs.model_copy(update=overrides)
    changed = cluster.model_copy(update=resources)
    for problem in changed.contradictions():
        raise ValueError(f"resources.{problem}")
    return changed
