"""Runs one shard on all nodes of a pipeline's job, with a helper shard in STAGE/nodes for each.

If that fails, the shard still has all of its tries on one node, where it resumes.
"""

import os
import time
from collections.abc import Sequence
from dataclasses import dataclass, fields
from pathlib import Path
from typing import Self, TextIO

from megadistill.common.utils.listening import TOKEN_DIRECTORY
from megadistill.launch.runtime.network import node_address
from megadistill.launch.runtime.node_context import rendezvous_port
from megadistill.launch.runtime.node_group import NODE_GROUP, NodeGroup
from megadistill.launch.runtime.processes import say
from megadistill.launch.runtime.stopping import StopRequest
from megadistill.launch.workflow.shards import (
    Shard,
    ShardArguments,
    ShardFolder,
    load_entry,
    run_shard,
    shard_function,
)
from megadistill.launch.workflow.stages import ShardedStage
from megadistill.recipes.scheduler.allocation.assignments import POLL_S, ShardWork
from megadistill.recipes.scheduler.allocation.scheduler import Reservation, Scheduler, _refresh


@dataclass(frozen=True, kw_only=True)
class SpanningStage(ShardedStage):
    """A stage of one shard, whose function can divide its work among the nodes of `NODE_GROUP`."""

    @classmethod
    def of(cls, stage: ShardedStage) -> Self:
        return cls(**{field.name: getattr(stage, field.name) for field in fields(stage)})


class NodeArguments(ShardArguments):
    """One node's part of an attempt."""

    shard: Path
    group: NodeGroup
    launch_id: str


@shard_function("launch.workflow.allocation.spanning:run_on_node")
def run_on_node(_directory: Path, arguments: NodeArguments) -> None:
    """Call the spanning shard's function. Node 0 then marks it as done."""
    os.environ[TOKEN_DIRECTORY] = str(arguments.shard)
    NODE_GROUP.set(arguments.group)
    if arguments.group.node == 0:
        run_shard(arguments.shard)
        return
    folder = ShardFolder(arguments.shard)
    call = folder.read()
    function, arguments_type = load_entry(call["entry"])
    function(folder.output, arguments_type.model_validate(call["arguments"]))


class SpanningScheduler(Scheduler):
    """A scheduler that gives a `SpanningStage` the GPUs of all nodes."""

    def _run_shards(self, stage: ShardedStage, stop: StopRequest, log: TextIO | None) -> None:
        can_span = self.gpus_per_node > 0 and self.context.num_nodes > 1
        if isinstance(stage, SpanningStage) and can_span and not stage.is_done:
            self._span(stage, stop, log)
        super()._run_shards(stage, stop, log)

    def _span(self, stage: SpanningStage, stop: StopRequest, log: TextIO | None) -> None:
        try:
            address = node_address(self.context).ip  # The scheduler runs on node 0.
        except ValueError as error:
            say(f"{stage.name}: cannot use the other nodes, so it runs on one. {error}")
            return
        stage.prepare(afresh=True)
        while not (places := self._reserve_nodes(self.context.num_nodes)):
            if stop.reason is not None:
                return
            time.sleep(POLL_S)
        running = self._start_helpers(stage, places, address)
        for place, folder in running.items():
            print(f"{folder.path}: runs on {self.context.hosts[place.node]}", file=log)
        failed = None
        is_over = False
        while running:
            for place in self._poll(list(running), stops=is_over or stop.reason is not None):
                folder = running.pop(place)
                _refresh(folder.path)
                if failed is None and not folder.done_file.exists():
                    failed = folder
                # The other nodes would wait in a collective for one that has failed.
                is_over |= failed is not None or place.node == 0
        _refresh(stage.root)
        if failed is not None and stop.reason is None and not stage.is_done:
            say(
                f"{stage.name}: failed on {len(places)} nodes, so it continues on one. The log of "
                f"the failure is in {failed.path}."
            )

    def _start_helpers(
        self, stage: SpanningStage, places: Sequence[Reservation], address: str
    ) -> dict[Reservation, ShardFolder]:
        (shard,) = stage.shards
        port = rendezvous_port(self.context, places[0].number)
        gpus = tuple(range(self.gpus_per_node))
        folders = {}
        for place in places:
            arguments = NodeArguments(
                shard=stage.folders[shard.key].path,
                group=NodeGroup(node=place.node, size=len(places), address=address, port=port),
                launch_id=self.context.launch_id,
            )
            helper = Shard(
                function=run_on_node,
                arguments=arguments,
                label=f"{shard.label} on node {place.node}",
                environment=shard.environment,
            )
            folder = ShardFolder(stage.root.absolute() / "nodes" / "shards" / helper.key)
            folder.create(helper)
            work = ShardWork(folder=folder.path, tries=1, gpus=gpus)
            self.inboxes[place.node].assign(place.number, work)
            folders[place] = folder
        return folders
