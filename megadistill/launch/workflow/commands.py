"""Shards that are `megadistill` command lines: the stages of campaigns, the work on exports."""

import runpy
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from megadistill.config.cluster import ClusterConfig, CpuJobsConfig
from megadistill.config.work import WorkConfig
from megadistill.launch.workflow.shards import Shard, ShardArguments


class CommandArguments(ShardArguments):
    """A `megadistill` command line."""

    words: tuple[str, ...]
    depends: Any = None
    """What else identifies it (any JSON value)."""


def run_command(directory: Path, arguments: CommandArguments) -> None:
    """A command line, as if typed, in this process."""
    sys.argv = ["megadistill", *arguments.words]
    try:
        runpy.run_module("megadistill", run_name="__main__")
    except SystemExit as ended:
        if ended.code:
            raise


def command_shard(
    words: Sequence[str], *, label: str = "", depends: Any = None
) -> Shard[CommandArguments]:
    """A shard that is a command line; `depends` (any JSON value) enters its identity beside the words."""
    arguments = CommandArguments(words=tuple(words), depends=depends)
    return Shard(function=run_command, arguments=arguments, label=label)


def work_shards(
    work: WorkConfig, *, label: str, config: Path, depends: Any = None
) -> list[Shard[CommandArguments]]:
    """The command lines of some work, of which `config` is the configuration if it has one.

    `depends` (any JSON value) is part of what they are.
    """
    count = max(work.array, 1)
    shards = []
    for index in range(count):
        words = [work.verb, *([str(config)] if work.config is not None else [])]
        marks = {"{shard}": str(index), "{shards}": str(count)} if work.array else {}
        words += [fill(word, marks) for word in work.args]
        own = f"{label}-{index}" if work.array else label
        shards.append(command_shard(words, label=own, depends=depends))
    return shards


def fill(word: str, marks: Mapping[str, str]) -> str:
    """The word with each mark replaced by its text, other braces as they are."""
    for mark, text in marks.items():
        word = word.replace(mark, text)
    return word


def with_resources(cluster: ClusterConfig, work: WorkConfig) -> ClusterConfig:
    """`cluster`, changed as the work's `resources` say."""
    resources = work.resources.model_dump(exclude_none=True)
    if cluster.cpu_jobs is not None:  # what a stage names itself holds with or without GPUs
        own = {key: value for key, value in resources.items() if key in CpuJobsConfig.model_fields}
        resources["cpu_jobs"] = cluster.cpu_jobs.model_copy(update=own)
    changed = cluster.model_copy(update=resources)
    for problem in changed.contradictions():
        raise ValueError(f"resources.{problem}")
    return changed
