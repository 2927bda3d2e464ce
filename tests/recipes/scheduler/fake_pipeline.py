"""Pipelines of toy shards and fake training runs."""

import os
import sys
import time
from pathlib import Path

from megadistill.config.cluster import ClusterConfig
from megadistill.config.work import LimitsConfig
from megadistill.launch.rundir import RunDir
from megadistill.launch.workflow.run_stage import Gang
from megadistill.launch.workflow.shards import Shard, ShardArguments, ShardFolder
from megadistill.launch.workflow.stages import ShardedStage
from megadistill.recipes.scheduler.phases import Driver, Phase
from tests.launch.configs import make_config
from tests.launch.fake_shard import ItemsArguments, add_items

SHARED = ClusterConfig(
    exclusive=False, cpus_per_node=1, time_minutes=30, signal_seconds=60, separate_jobs=True
)


def items_stage(root, part, name="items", needs=(), **arguments):
    """A stage of one shard. Its directory depends on `part`, so that names can repeat."""
    values = ItemsArguments(ledger=root / "ledger", part=part, **arguments)
    return ShardedStage(
        name=name,
        root=root / "runs" / str(part) / "stages" / name,
        shards=[Shard(function=add_items, arguments=values, label=f"part {part}")],
        limits=LimitsConfig(tries=1),
        needs=needs,
        cluster=SHARED,
    )


def count_items(stage):
    return len(list(stage.outputs[0].glob("item-*")))


def two_phases(root, **second):
    """Do two items, and then one more than the first phase did. Return that number."""
    first = items_stage(root, 0, items=2)
    yield Phase("Counting", [first], seconds=60, later_seconds=600)
    more = items_stage(root, 1, items=count_items(first) + 1, **second)
    yield Phase("Counting on", [more], seconds=600, later_seconds=0)
    (root / "report.html").touch()
    return count_items(more)


class MeetArguments(ShardArguments):
    part: int
    of: int


def meet(directory: Path, arguments: MeetArguments) -> None:
    """Write down this shard's node and GPUs, and end once the shards of all stages have."""
    place = f"{os.environ['SLURMD_NODENAME']} {os.environ['CUDA_VISIBLE_DEVICES']}"
    (directory / "place").write_text(place)
    while len(list(directory.parents[3].glob("*/shards/*/output/place"))) < arguments.of:
        time.sleep(0.1)


def shards_then_training(root, cluster):
    """Run one shard per GPU, in two stages and all at once. Then train on all nodes."""
    count = cluster.nodes * cluster.gpus_per_node
    shards = [
        Shard(function=meet, arguments=MeetArguments(part=part, of=count), gpus=1)
        for part in range(count)
    ]
    stages = [
        ShardedStage(name=f"meet-{n}", root=root / "stages" / f"meet-{n}", shards=shards[n::2])
        for n in range(2)
    ]
    yield Phase("Meeting", stages, seconds=60, later_seconds=600)
    size = {"nodes": cluster.nodes, "rollout_nodes": cluster.nodes - 1}
    config = make_config(name="train", runs_dir=str(root / "runs"), device="cpu", cluster=size)
    run = Gang(
        name="train",
        root=root / "stages" / "train",
        needs=(),
        config=config,
        run=RunDir.of(config),
        digest="train",
        job_name="train",
    )
    yield Phase("Training", [run], seconds=600, later_seconds=0)
    return "trained"


class PipelineArguments(ShardArguments):
    root: Path
    cluster: ClusterConfig


def continue_on_slurm(directory: Path, arguments: PipelineArguments) -> None:
    root = arguments.root
    cluster = arguments.cluster
    program = two_phases(root) if cluster.separate_jobs else shards_then_training(root, cluster)
    if slurm_driver(root, cluster).run(program) is None:
        sys.exit(0)  # Returning would mark the shard as done, and later jobs would skip it.


def slurm_driver(root, cluster=SHARED):
    """A driver whose command is `megadistill shard`, which can run any function."""
    folder = ShardFolder(root.parent / "command" / "shards" / "pipeline")
    shard = Shard(
        function=continue_on_slurm, arguments=PipelineArguments(root=root, cluster=cluster)
    )
    folder.create(shard, afresh=False)
    return Driver(root, "toy", ["shard", str(folder.path)], cluster)
