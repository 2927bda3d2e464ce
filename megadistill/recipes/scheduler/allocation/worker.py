"""Runs the assignments of one node of a pipeline's job."""

import os
import sys
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor, wait
from dataclasses import dataclass, field
from pathlib import Path

from megadistill.launch.job_exports import SCRATCH
from megadistill.launch.runtime.processes import Processes, say
from megadistill.launch.runtime.roles import threads_per_process, visible_gpus
from megadistill.launch.runtime.stopping import StopRequest
from megadistill.launch.runtime.supervisor import SLOW_SAVE_ADVICE
from megadistill.launch.workflow.shards import ShardFolder, Worker
from megadistill.recipes.scheduler.allocation import training
from megadistill.recipes.scheduler.allocation.assignments import (
    POLL_S,
    Inbox,
    RunWork,
    ShardWork,
    read_work,
)

FOLLOWER_GRACE_S = 15.0
"""The time that a run's other nodes get to exit, once its first node has."""
MAX_THREADS = 1024
"""More than a node ever needs, since the scheduler limits the work."""


@dataclass(slots=True, kw_only=True)
class NodeWorker:
    """Supervises the processes of each assignment in a thread."""

    inbox: Inbox
    gpus_per_node: int
    saving_s: float
    """The time that stopped work has to save its state."""
    _stops: dict[int, StopRequest] = field(default_factory=dict)
    _running: dict[int, Future[None]] = field(default_factory=dict)
    _threads: ThreadPoolExecutor = field(default_factory=lambda: ThreadPoolExecutor(MAX_THREADS))

    def poll(self) -> None:
        """Start new assignments, pass on stop requests, and report those that have ended."""
        for number in sorted(self.inbox.assigned() - self._stops.keys()):
            self._stops[number] = StopRequest()
            self._running[number] = self._threads.submit(self._run, number)
        for number in self.inbox.asked_to_stop() & self._running.keys():
            self._stops[number].reason = "the pipeline is stopping"
        for number in [number for number, future in self._running.items() if future.done()]:
            error = self._running.pop(number).exception()
            self.inbox.report_end(number, "" if error is None else str(error) or repr(error))

    def close(self, while_waiting: Callable[[], None] = lambda: None) -> None:
        """Stop whatever is still running, and call `while_waiting` until it has ended."""
        for stop in self._stops.values():
            stop.reason = "the job is ending"
        while wait(self._running.values(), POLL_S).not_done:
            while_waiting()
        self._threads.shutdown()

    def _run(self, number: int) -> None:
        file = self.inbox.file(number)
        work = read_work(file)
        if isinstance(work, ShardWork):
            self._run_shard(work, self._stops[number])
        else:
            self._train(work, file, self._stops[number])

    def _run_shard(self, work: ShardWork, stop: StopRequest) -> None:
        environment = {"CUDA_VISIBLE_DEVICES": visible_gpus(work.gpus)}
        # A shard with the whole node, such as a fit, divides the cores among its own ranks.
        if 0 < len(work.gpus) < self.gpus_per_node and "OMP_NUM_THREADS" not in os.environ:
            environment["OMP_NUM_THREADS"] = str(threads_per_process(self.gpus_per_node))
        worker = Worker(
            slots=1, tries=work.tries, stop=stop, grace_s=self.saving_s, environment=environment
        )
        worker.work([ShardFolder(work.folder)])

    def _train(self, work: RunWork, file: Path, stop: StopRequest) -> None:
        environment = dict(os.environ)
        if (scratch := Path(environment.get("TMPDIR", ""))).name.startswith(SCRATCH):
            # A run that ends would delete the job's own directory, which later stages need.
            (scratch / "run").mkdir(mode=0o700, exist_ok=True)
            environment["TMPDIR"] = str(scratch / "run")
        processes = Processes()
        try:
            command = [sys.executable, "-m", training.__name__, str(file)]
            processes.start(work.run.name, command, environment, work.log)
            while processes.running and stop.reason is None:
                processes.next_exit(POLL_S)
        finally:
            in_time = processes.end(FOLLOWER_GRACE_S if work.context.node else self.saving_s)
            processes.close()
        if not in_time and work.context.node == 0:
            say(f"{work.run}: not saved within {self.saving_s:.0f} s; {SLOW_SAVE_ADVICE}")
