"""Runs stages without submitting jobs: on this machine, or in a job that is already running."""

import os
import queue
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, field
from pathlib import Path
from typing import Self, TextIO

from megadistill.launch.runtime.node import gpus_per_node
from megadistill.launch.runtime.processes import pinned, say
from megadistill.launch.runtime.stopping import StopRequest, stop_requests
from megadistill.launch.workflow.records import Stage
from megadistill.launch.workflow.run_stage import Gang

POLL_S = 1.0

Poll = Callable[[StopRequest], None]
"""Called about once a second, from a thread of its own. It may request a stop."""
AfterStage = Callable[[Stage], bool]
"""Called once for each stage, done or not. It returns whether further stages may start."""


def stage_log(stage: Stage) -> Path:
    """Return the file with the output of a stage that ran without a job of its own."""
    return stage.root / "stage.log"


def run_on_this_machine(stage: Stage, stop: StopRequest, log: TextIO | None) -> None:
    """Run a stage's processes. The output goes to `log`, or else to this process's own."""
    if isinstance(stage, Gang):
        stage.train(stop, log)
    else:
        stage.run_here(stop, say if log is None else lambda line: print(line, file=log))


def uses_gpus(stage: Stage) -> bool:
    """Return whether a stage asks for GPUs."""
    if isinstance(stage, Gang):
        return gpus_per_node(stage.config) > 0
    return any(shard.gpus for shard in stage.shards)


def run_stages(
    stages: Sequence[Stage], poll: Poll = lambda _: None, after: AfterStage = lambda _: True
) -> bool:
    """Run the stages in order with their output on the terminal. Return whether all are done."""
    LocalStages(stages=stages, after=after).run(poll)
    return all(stage.is_done for stage in stages)


@dataclass(slots=True, kw_only=True)
class LocalStages:
    """Runs stages in dependency order. A failed stage blocks the stages that need it."""

    stages: Sequence[Stage]
    after: AfterStage
    side_by_side: int = 1
    """How many stages may run at once. Training runs then get disjoint cores."""
    writes_logs: bool = False
    """Whether each stage's output goes to its `stage_log` instead of the terminal."""
    execute: Callable[[Stage, StopRequest, TextIO | None], None] = run_on_this_machine
    _waiting: list[Stage] = field(default_factory=list)
    _running: dict[int, Stage] = field(default_factory=dict)
    """The running stages, by slot."""
    _ended: queue.Queue[int] = field(default_factory=queue.Queue)
    _failed: list[Stage] = field(default_factory=list)
    _errors: list[Exception] = field(default_factory=list)

    @classmethod
    def of_phase(cls, stages: Sequence[Stage], side_by_side: int) -> Self:
        """Return a runner that writes logs and stops at a failure. Stages on GPUs take turns."""
        unfinished = [stage for stage in stages if not stage.is_done]
        return cls(
            stages=unfinished,
            after=lambda stage: stage.is_done,
            side_by_side=1 if any(map(uses_gpus, unfinished)) else side_by_side,
            writes_logs=True,
        )

    def run(self, poll: Poll) -> list[Stage]:
        """Run the unfinished stages, and return those that failed or were blocked.

        After a stop request, this waits until the stages have saved their work, and then raises
        `KeyboardInterrupt`. Signals are stop requests if the main thread calls it.
        """
        self._waiting = list(self.stages)
        slots = max(1, min(self.side_by_side, sum(not stage.is_done for stage in self.stages)))
        is_main = threading.current_thread() is threading.main_thread()
        signals = stop_requests() if is_main else nullcontext(StopRequest())
        with signals as stop, self._polling(poll, stop):
            while self._running or (self._waiting and stop.reason is None):
                if stop.reason is not None or not self._start_next(slots, stop):
                    self._collect(stop)
        if self._errors:
            raise self._errors[0]
        if stop.reason is not None:
            raise KeyboardInterrupt
        return self._failed

    @contextmanager
    def _polling(self, poll: Poll, stop: StopRequest) -> Iterator[None]:
        """Call `poll` during the block. An exception in either stops the stages."""
        finished = threading.Event()

        def repeat() -> None:
            try:
                while stop.reason is None and not finished.wait(POLL_S):
                    poll(stop)
                if stop.reason is not None and self._running:
                    say("Stopping as soon as the work in progress is saved.")
            except Exception as error:  # noqa: BLE001 - `run` raises it
                self._errors.append(error)
                stop.reason = "an error"

        thread = threading.Thread(target=repeat, daemon=True)
        thread.start()
        try:
            yield
        except Exception:
            stop.reason = "an error"
            raise
        finally:
            finished.set()
            thread.join()

    def _start_next(self, slots: int, stop: StopRequest) -> bool:
        """Start or skip the first stage whose needs have ended. Return False if none can start."""
        unfinished = {stage.name for stage in (*self._waiting, *self._running.values())}
        stage = next((s for s in self._waiting if unfinished.isdisjoint(s.needs)), None)
        slot = next((slot for slot in range(slots) if slot not in self._running), None)
        if stage is None or slot is None or not self._ended.empty():
            return False
        self._waiting.remove(stage)
        if stage.is_done or self._failed_needs(stage):
            self._conclude(stage)
            return True
        self._running[slot] = stage
        if slots == 1:
            self._work(stage, slot, (), stop)
        else:
            cores = _share_of_cores(slot, slots) if isinstance(stage, Gang) else ()
            # As daemons, they let a second Ctrl-C end the process, and with it their children.
            arguments = (stage, slot, cores, stop)
            threading.Thread(target=self._work, args=arguments, daemon=True).start()
        return True

    def _work(self, stage: Stage, slot: int, cores: Sequence[int], stop: StopRequest) -> None:
        try:
            with self._log(stage) as log, pinned(cores):
                self.execute(stage, stop, log)
        except Exception as error:  # noqa: BLE001 - `run` raises it
            self._errors.append(error)
        finally:
            self._ended.put(slot)

    @contextmanager
    def _log(self, stage: Stage) -> Iterator[TextIO | None]:
        if not self.writes_logs:
            yield None
            return
        stage.root.mkdir(mode=0o700, parents=True, exist_ok=True)
        with stage_log(stage).open("a", encoding="utf-8", buffering=1) as log:
            yield log

    def _collect(self, stop: StopRequest) -> None:
        """Wait up to `POLL_S` for a stage to end."""
        try:
            stage = self._running.pop(self._ended.get(timeout=POLL_S))
        except queue.Empty:
            return
        if self._errors:
            self._waiting.clear()
        elif stop.reason is None:
            self._conclude(stage)

    def _conclude(self, stage: Stage) -> None:
        if not self.writes_logs:
            say(f"{stage.name}: {self._outcome(stage)}")
        if not stage.is_done:
            self._failed.append(stage)
            if self._running:
                say(f"   {stage.name} failed. Waiting for the stages that are running.")
        if not self.after(stage):
            self._waiting.clear()

    def _outcome(self, stage: Stage) -> str:
        if stage.is_done:
            return "done"
        if missing := self._failed_needs(stage):
            return f"not run, it needs {', '.join(missing)}"
        return f"failed; {stage.describe()}"

    def _failed_needs(self, stage: Stage) -> list[str]:
        return [failed.name for failed in self._failed if failed.name in stage.needs]


def _share_of_cores(slot: int, slots: int) -> list[int]:
    """Return a slot's block of this process's cores, or all of them if there are too few."""
    cores = sorted(os.sched_getaffinity(0))
    if len(cores) < slots:
        return cores
    return cores[slot * len(cores) // slots : (slot + 1) * len(cores) // slots]
