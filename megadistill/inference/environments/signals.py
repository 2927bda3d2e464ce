"""Lets the user's code outlive Slurm's signals, and still terminate the processes that it starts.

Slurm can signal every process of a job, after which a run still finishes its step. Engines block
those signals, but children inherit blocked and ignored signals, so `terminate()` would have no
effect on them. A handler is reset when a child runs another program, and here also after a fork.
"""

import os
import signal
from functools import cache, partial

JOB_SIGNALS = (signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2)

_block = partial(signal.pthread_sigmask, signal.SIG_BLOCK, JOB_SIGNALS)
_unblock = partial(signal.pthread_sigmask, signal.SIG_UNBLOCK, JOB_SIGNALS)


def survive_job_signals() -> None:
    """Ignore `JOB_SIGNALS` in this process, but not in its children."""
    for number in JOB_SIGNALS:
        signal.signal(number, _ignore)
    _unblock()
    _register_fork_hooks()


def _ignore(*_: object) -> None:
    pass


@cache
def _register_fork_hooks() -> None:
    # Blocking keeps a signal that reaches the child before its handlers are reset.
    os.register_at_fork(before=_block, after_in_parent=_unblock, after_in_child=_restore_defaults)


def _restore_defaults() -> None:
    for number in JOB_SIGNALS:
        if signal.getsignal(number) is _ignore:
            signal.signal(number, signal.SIG_DFL)
    _unblock()
