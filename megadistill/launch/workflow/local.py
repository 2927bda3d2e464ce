"""Runs stages without submitting jobs: on this machine, or in a job that is already running."""

import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, nullcontext

from megadistill.launch.runtime.processes import say
from megadistill.launch.runtime.stopping import StopRequest, stop_requests
from megadistill.launch.workflow.records import Stage
from megadistill.launch.workflow.run_stage import Gang

POLL_S = 1.0

Poll = Callable[[StopRequest], None]
"""Called about once a second, from a thread of its own. It may request a stop."""
AfterStage = Callable[[Stage], bool]
"""Called once for each stage, done or not. It returns whether further stages may start."""


def run_stages(
    stages: Sequence[Stage], poll: Poll = lambda _: None, after: AfterStage = lambda _: True
) -> bool:
    """Run the unfinished stages in dependency order, and return whether all are done.

    A failed stage blocks the stages that need it. After a stop request, this waits until the
    current stage has saved its work, and then raises `KeyboardInterrupt`. Signals are stop requests
    if the main thread calls it.
    """
    waiting = {stage.name: stage for stage in stages}
    failed: list[str] = []
    is_main = threading.current_thread() is threading.main_thread()
    signals = stop_requests() if is_main else nullcontext(StopRequest())
    with signals as stop, _polling(poll, stop):
        while waiting and stop.reason is None:
            stage = next(one for one in waiting.values() if waiting.keys().isdisjoint(one.needs))
            del waiting[stage.name]
            missing = [name for name in failed if name in stage.needs]
            if not (stage.is_done or missing):
                (stage.train if isinstance(stage, Gang) else stage.run_here)(stop)
                if stop.reason is not None:
                    break
            say(f"{stage.name}: {_outcome(stage, missing)}")
            if not stage.is_done:
                failed.append(stage.name)
            if not after(stage):
                break
    if stop.reason is not None:
        raise KeyboardInterrupt
    return all(stage.is_done for stage in stages)


@contextmanager
def _polling(poll: Poll, stop: StopRequest) -> Iterator[None]:
    """Call `poll` during the block. If it fails, the stages stop, and its error is raised."""
    finished = threading.Event()

    def repeat() -> None:
        try:
            while stop.reason is None and not finished.wait(POLL_S):
                poll(stop)
        except Exception:
            stop.reason = "an error"
            raise
        if not finished.is_set():
            say("Stopping as soon as the work in progress is saved.")

    with ThreadPoolExecutor(1) as executor:
        polling = executor.submit(repeat)
        try:
            yield
        finally:
            finished.set()
        polling.result()


def _outcome(stage: Stage, missing: Sequence[str]) -> str:
    if stage.is_done:
        return "done"
    return f"not run, it needs {', '.join(missing)}" if missing else f"failed; {stage.describe()}"
