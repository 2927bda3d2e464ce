"""Concurrent calls to several engines."""

import queue
import threading
from collections.abc import Callable, Sequence

Cancelled = Callable[[], bool]
"""Returns whether the caller no longer needs the response."""


class Calls[Value]:
    """Concurrent calls, each on its own thread. The first failure cancels the others."""

    def __init__(self, calls: Sequence[Callable[[Cancelled], Value]]) -> None:
        self._finished: queue.Queue[tuple[int, Value | Exception]] = queue.Queue()
        self._cancelled = threading.Event()
        self._values: dict[int, Value] = {}
        self._count = len(calls)
        for index, call in enumerate(calls):
            # Not a thread pool: its threads would block exit while they wait for a hung engine.
            threading.Thread(target=self._run_call, args=(index, call), daemon=True).start()

    def wait(self) -> list[Value]:
        """Return the results in the order of the calls, or raise the first failure."""
        try:
            while len(self._values) < self._count:
                self.look(None)
        finally:
            self._cancelled.set()
        return [self._values[index] for index in range(self._count)]

    def look(self, timeout_s: float | None = 0) -> None:
        """Collect one finished call, raising its error if it failed.

        Waits up to `timeout_s` seconds, or indefinitely if that is None.
        """
        try:
            index, value = self._finished.get(timeout_s != 0, timeout_s)
        except queue.Empty:
            return
        if isinstance(value, Exception):
            raise value
        self._values[index] = value

    def _run_call(self, index: int, call: Callable[[Cancelled], Value]) -> None:
        try:
            self._finished.put((index, call(self._cancelled.is_set)))
        except Exception as error:  # noqa: BLE001 - re-raised in the caller's thread
            self._finished.put((index, error))
