"""Divides each model's prompts among the GPUs that its stage would otherwise leave idle.

A prompt's seed and length limit do not depend on the division, but the shards' keys do. So a stage
keeps its number of parts once one of them has finished, whatever the hardware.
"""

from collections.abc import Iterable
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from megadistill.inference.parts import Part
from megadistill.launch.workflow.shards import Shard
from megadistill.recipes.pipeline.hardware.machine import Machine
from megadistill.recipes.pipeline.workspace.directory import Workspace

MIN_PROMPTS = 16
"""The minimum number of prompts in a part. A smaller part would finish no sooner."""
SIDE_SHARE = 0.25
"""The share of a job's engines that the benchmarks and the probes each get in the final test."""


@dataclass(frozen=True, slots=True)
class Division:
    """The stored number of parts for each model of a stage."""

    parts: int


def planned_parts(machine: Machine, engines: int, prompts: int, fewest: int = MIN_PROMPTS) -> int:
    """Choose the number of parts for a model that may use up to `engines` engines."""
    config = machine.config
    if not machine.on_gpu or (config.slurm and config.cluster.separate_jobs):
        return 1
    return max(1, min(engines, prompts // fewest))


def side_engines(machine: Machine) -> int:
    """Return the engines for the final benchmarks or probes. Local stages run one at a time."""
    return int(SIDE_SHARE * machine.workers) if machine.has_gpu_allocation else machine.workers


def stored_parts(workspace: Workspace, stage: str, planned: int, root: Path | None = None) -> int:
    """Return a stage's number of parts. `root` is its directory, if that is not the usual one."""
    name = f"{stage}-parts"
    stored = workspace.decision(name, Division)
    parts = stored.parts if stored else 1
    directory = root or workspace.root / "stages" / stage
    if planned == parts or any(directory.glob("shards/*/done.json")):
        return parts
    workspace.store(name, Division(planned))
    return planned


def divided(shards: Iterable[Shard[Any]], parts: int) -> list[Shard[Any]]:
    """Replace each shard by its parts, in order. Its arguments must have the field `part`."""
    if parts == 1:
        return list(shards)
    return [
        replace(
            shard,
            arguments=shard.arguments.model_copy(update={"part": Part(index, parts)}),
            label=f"{shard.label}, part {index + 1} of {parts}",
        )
        for shard in shards
        for index in range(parts)
    ]
