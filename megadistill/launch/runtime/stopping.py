"""Stop requests to a job's processes, and the exit codes that report how they ended."""

import itertools
import os
import signal
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from types import FrameType

DONE = 0
FAILED = 1
STOPPED = 75
"""EX_TEMPFAIL: the run stopped cleanly and can be resumed."""

WARNING_POLL_S = 1.0


def warning_reason(number: signal.Signals) -> str:
    """Return the reason for a stop that the job's warning signal has requested."""
    return f"{number.name}, Slurm's time limit or preemption warning"


STOP_SIGNALS = {
    signal.SIGUSR1: warning_reason(signal.SIGUSR1),
    signal.SIGTERM: "SIGTERM",
    signal.SIGHUP: "SIGHUP, the terminal was closed",
    signal.SIGINT: "Ctrl-C",
}


class StoppedAtStartup(Exception):  # noqa: N818 - not an error
    """Raised on every rank that ends its startup early, because the run was asked to stop."""


@dataclass(slots=True)
class StopRequest:
    """Whether this process was asked to stop."""

    reason: str | None = None
    """The reason for the first stop request, if there was one."""


@contextmanager
def stop_requests(warning: signal.Signals = signal.SIGUSR1) -> Iterator[StopRequest]:
    """Record stop signals instead of exiting on them. A second Ctrl-C interrupts immediately.

    `warning` is the signal that Slurm sends this job before its time limit.
    """
    reasons = STOP_SIGNALS | {warning: warning_reason(warning)}
    request = StopRequest()
    interrupts = itertools.count()

    def handle_signal(number: int, _frame: FrameType | None) -> None:
        if number == signal.SIGINT and next(interrupts) > 0:
            raise KeyboardInterrupt
        request.reason = request.reason or reasons[signal.Signals(number)]

    # nohup ignores SIGHUP, and it must stay ignored.
    handled = [n for n in reasons if n != signal.SIGHUP or signal.getsignal(n) != signal.SIG_IGN]
    previous = {number: signal.signal(number, handle_signal) for number in handled}
    try:
        with _relayed_warning(request):
            yield request
    finally:
        for number, handler in previous.items():
            signal.signal(number, handler)


@contextmanager
def _relayed_warning(request: StopRequest) -> Iterator[None]:
    """Watch the file to which a container's job script writes Slurm's warning."""
    finished = threading.Event()

    def watch(file: Path) -> None:
        while not finished.wait(WARNING_POLL_S):
            with suppress(OSError):  # The file system may be unavailable for a moment.
                if file.read_bytes():
                    request.reason = request.reason or STOP_SIGNALS[signal.SIGUSR1]

    # Children must not see the warning, since this process decides when they stop.
    if name := os.environ.pop("MEGADISTILL_WARNING", None):
        threading.Thread(target=watch, args=(Path(name),), daemon=True).start()
    try:
        yield
    finally:
        finished.set()
