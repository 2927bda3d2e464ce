"""Places the shards and training runs of a pipeline on the nodes and GPUs of its job."""

import itertools
import os
import threading
import time
from collections import deque
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Self, TextIO

from megadistill.launch.rundir import RunDir
from megadistill.launch.runtime.attempt_log import read_ended
from megadistill.launch.runtime.heartbeats import Heartbeats, attempt_directory
from megadistill.launch.runtime.node_context import NodeContext, slurm_context
from megadistill.launch.runtime.stopping import StopRequest
from megadistill.launch.workflow.records import Stage
from megadistill.launch.workflow.run_stage import Gang
from megadistill.launch.workflow.stages import ShardedStage
from megadistill.recipes.scheduler.allocation.assignments import (
    POLL_S,
    Inbox,
    RunWork,
    ShardWork,
    launch_directory,
)

FAILURES_BEFORE_REQUEUE = 2


@dataclass(frozen=True, slots=True, kw_only=True)
class Reservation:
    """The part of a node that one assignment occupies."""

    number: int
    node: int
    gpus: tuple[int, ...] = ()
    is_whole_node: bool = False


@dataclass(slots=True, kw_only=True)
class Scheduler:
    """Runs stages on the job's nodes. Several threads may each run one."""

    context: NodeContext
    gpus_per_node: int
    inboxes: Sequence[Inbox]
    _reserved: set[Reservation] = field(default_factory=set)
    _numbers: Iterator[int] = field(default_factory=itertools.count)
    _lock: threading.Lock = field(default_factory=threading.Lock)

    @classmethod
    def of_this_job(cls, shard: Path, gpus_per_node: int) -> Self:
        context = slurm_context()
        launch = launch_directory(shard, context)
        inboxes = [Inbox.of(launch, node) for node in range(context.num_nodes)]
        return cls(context=context, gpus_per_node=gpus_per_node, inboxes=inboxes)

    def execute(self, stage: Stage, stop: StopRequest, log: TextIO | None) -> None:
        """Run a stage until it has ended, or until it has saved its work after `stop`."""
        try:
            if isinstance(stage, Gang):
                self._train(stage, stop, log)
            else:
                self._run_shards(stage, stop, log)
        except Exception:
            stop.reason = stop.reason or "an error"  # Others would wait for this stage's GPUs.
            raise

    def _run_shards(self, stage: ShardedStage, stop: StopRequest, log: TextIO | None) -> None:
        waiting = deque(
            (self.gpus_per_node if gpus is None else gpus, folder)
            for gpus, folders in stage.prepare(afresh=True).items()
            for folder in folders
        )
        most_gpus = max((gpus for gpus, _ in waiting), default=0)
        self._check_size(stage, nodes=1, gpus=most_gpus)
        running: dict[Reservation, Path] = {}
        while running or (waiting and stop.reason is None):
            may_start = waiting and stop.reason is None and len(running) < stage.limits.concurrency
            if may_start and (place := self._reserve_gpus(waiting[0][0])):
                _, folder = waiting.popleft()
                work = ShardWork(folder=folder.path, tries=stage.limits.tries, gpus=place.gpus)
                self.inboxes[place.node].assign(place.number, work)
                running[place] = folder.path
                print(f"{folder.path}: runs on {self.context.hosts[place.node]}", file=log)
            else:
                for place in self._poll(list(running), stops=stop.reason is not None):
                    _refresh(running.pop(place))

    def _train(self, stage: Gang, stop: StopRequest, log: TextIO | None) -> None:
        """Make attempts until the run is done, or has failed twice in the same way.

        The cause may then be a faulty GPU, so the job is requeued for one more attempt.
        """
        cluster = stage.config.cluster
        self._check_size(stage, nodes=cluster.nodes, gpus=cluster.gpus_per_node)
        stage.begin()
        for _ in range(cluster.max_attempts + 1):
            while stop.reason is None and not (places := self._reserve_nodes(cluster.nodes)):
                time.sleep(POLL_S)
            if stop.reason is not None:
                return
            attempt = stage.run.num_attempts
            self._attempt(stage, places, stop)
            _refresh(stage.root)
            _refresh(stage.run.path)
            if (output := _node_log(stage, 0)).exists():
                print(output.read_text(encoding="utf-8", errors="replace"), end="", file=log)
            failures = 0 if stage.is_done else _equal_failures(stage.run, attempt)
            if failures == FAILURES_BEFORE_REQUEUE and self.context.restarts < cluster.max_attempts:
                reason = f"stage {stage.name} has failed {failures} times in the same way"
                self.inboxes[0].ask_to_requeue(reason)
                stop.reason = stop.reason or reason
            if not 0 < failures < FAILURES_BEFORE_REQUEUE:
                return

    def _attempt(self, stage: Gang, places: Sequence[Reservation], stop: StopRequest) -> None:
        leader, *followers = places
        for index, place in enumerate(places):
            context = NodeContext(
                node=index,
                num_nodes=len(places),
                hosts=tuple(self.context.hosts[place.node] for place in places),
                launch_id=f"{self.context.launch_id}-{leader.number}",
                job_id=self.context.job_id,
                is_in_pipeline=True,
            )
            work = RunWork(run=stage.run.path, context=context, log=_node_log(stage, index))
            self.inboxes[place.node].assign(place.number, work)
        while not self._poll([leader], stops=stop.reason is not None):
            pass
        while followers:  # They end with the leader, unless they are still waiting for it to start.
            ended = self._poll(followers, stops=True)
            followers = [place for place in followers if place not in ended]

    def _poll(self, places: Sequence[Reservation], *, stops: bool) -> list[Reservation]:
        """Wait briefly, and then release and return the reservations whose work has ended."""
        for place in places if stops else ():
            self.inboxes[place.node].ask_to_stop(place.number)
        time.sleep(POLL_S)
        errors: dict[int, str] = {}
        for node in {place.node for place in places}:
            errors |= self.inboxes[node].ended([p.number for p in places if p.node == node])
        ended = [place for place in places if place.number in errors]
        failed = next((place for place in ended if errors[place.number]), None)
        with self._lock:
            self._reserved.difference_update(ended)
        if failed is not None:
            raise ValueError(f"{self.context.hosts[failed.node]}: {errors[failed.number]}")
        return ended

    def _reserve_gpus(self, count: int) -> Reservation | None:
        """Reserve adjacent GPUs, or none, on the least busy node that has them free."""
        with self._lock:
            for node in sorted(range(self.context.num_nodes), key=lambda n: len(self._on(n))):
                if any(place.is_whole_node for place in self._on(node)):
                    continue
                taken = {gpu for place in self._on(node) for gpu in place.gpus}
                for first in range(0, self.gpus_per_node - count + 1, count or 1):
                    if taken.isdisjoint(gpus := tuple(range(first, first + count))):
                        place = Reservation(number=next(self._numbers), node=node, gpus=gpus)
                        self._reserved.add(place)
                        return place
        return None

    def _reserve_nodes(self, count: int) -> list[Reservation]:
        """Reserve idle nodes. The list is empty if there are too few."""
        with self._lock:
            idle = [node for node in range(self.context.num_nodes) if not self._on(node)]
            if len(idle) < count:
                return []
            places = [
                Reservation(number=next(self._numbers), node=node, is_whole_node=True)
                for node in idle[:count]
            ]
            self._reserved.update(places)
            return places

    def _on(self, node: int) -> list[Reservation]:
        return [place for place in self._reserved if place.node == node]

    def _check_size(self, stage: Stage, *, nodes: int, gpus: int) -> None:
        if nodes > self.context.num_nodes or gpus > self.gpus_per_node:
            raise ValueError(
                f"stage {stage.name} needs {nodes} node(s) with {gpus} GPU(s) each, but the job "
                f"has {self.context.num_nodes} with {self.gpus_per_node}. Raise --nodes or --gpus, "
                "or set cluster.separate_jobs=true."
            )


def _node_log(stage: Gang, node: int) -> Path:
    return stage.root / f"node-{node}.log"


def _equal_failures(run: RunDir, attempt: int) -> int:
    """Count the failures with this attempt's step and error; 0 if it had none, or a final one."""
    outcome = Heartbeats(directory=attempt_directory(run, attempt), node=0).read_outcome()
    if outcome is None or outcome.failure is None or outcome.failure.is_final:
        return 0
    kinds = {number: (one.step, one.error) for number, one in read_ended(run).items() if one.error}
    return sum(kind == kinds.get(attempt) for kind in kinds.values())


def _refresh(directory: Path) -> None:
    """List a directory tree, so that NFS shows the files that another node has written to it."""
    for _ in os.walk(directory):
        pass
