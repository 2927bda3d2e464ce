"""Stop requests to a job's processes, and the exit codes that report how they ended."""

import itertools
import signal
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from types import FrameType

DONE = 0
FAILED = 1
STOPPED = 75
"""EX_TEMPFAIL: the run stopped cleanly and can be resumed."""

STOP_SIGNALS = {
    signal.SIGUSR1: "SIGUSR1, Slurm's time limit or preemption warning",
    signal.SIGTERM: "SIGTERM",
    signal.SIGHUP: "SIGHUP, the terminal was closed",
    signal.SIGINT: "Ctrl-C",
}


@dataclass(slots=True)
class StopRequest:
    """Whether this process was asked to stop."""

    reason: str | None = None
    """The reason for the first stop request, if there was one."""


@contextmanager
def stop_requests() -> Iterator[StopRequest]:
    """Record stop signals instead of exiting on them. A second Ctrl-C interrupts immediately."""
    request = StopRequest()
    interrupts = itertools.count()

    def handle_signal(number: int, _frame: FrameType | None) -> None:
        if number == signal.SIGINT and next(interrupts) > 0:
            raise KeyboardInterrupt
        request.reason = request.reason or STOP_SIGNALS[signal.Signals(number)]

    # nohup ignores SIGHUP, and it must stay ignored.
    handled = [
        n for n in STOP_SIGNALS if n != signal.SIGHUP or signal.getsignal(n) != signal.SIG_IGN
    ]
    previous = {number: signal.signal(number, handle_signal) for number in handled}
    try:
        yield request
    finally:
        for number, handler in previous.items():
            signal.signal(number, handler)
