"""Makes optional calls in a background thread, so that one that hangs cannot block the caller."""

import queue
import threading
from collections.abc import Callable


class BackgroundCalls:
    """A thread that makes calls in order, and skips all that follow a failed one.

    Unlike a `ThreadPoolExecutor`'s threads, it does not keep the process from exiting.
    """

    def __init__(self, name: str, on_error: Callable[[Exception], None]) -> None:
        self._calls: queue.Queue[Callable[[], object] | threading.Event | None] = queue.Queue()
        self._on_error = on_error
        threading.Thread(target=self._work, name=name, daemon=True).start()

    def submit(self, call: Callable[[], object]) -> None:
        """Queue a call and return at once."""
        self._calls.put(call)

    def wait(self, timeout_s: float) -> bool:
        """Return whether the calls so far have been made or skipped within `timeout_s`."""
        reached = threading.Event()
        self._calls.put(reached)
        return reached.wait(timeout_s)

    def close(self) -> None:
        """Let the thread end after the queued calls, without waiting for it."""
        self._calls.put(None)

    def _work(self) -> None:
        has_failed = False
        while (call := self._calls.get()) is not None:
            if isinstance(call, threading.Event):
                call.set()
            elif not has_failed:
                try:
                    call()
                except Exception as error:  # noqa: BLE001 - the calls are optional
                    has_failed = True
                    self._on_error(error)
