"""Keeps SIGTERM blocked in the roles and shards that a node has shielded from Slurm's signals."""

import atexit
import signal
from multiprocessing import active_children, resource_tracker


def keep_sigterm_blocked() -> None:
    """Start multiprocessing's resource tracker now, and restore the signal mask afterward.

    In Python releases before 2025, starting it unblocks SIGTERM (CPython issue 127586). That would
    happen as soon as vLLM creates shared memory or a fit spawns its ranks, and preemption would
    then kill them before the work is saved. Must be called in the main thread.
    """
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, ())
    if signal.SIGTERM not in mask:
        return
    handler = signal.signal(signal.SIGTERM, signal.SIG_IGN)  # One may already be pending.
    try:
        resource_tracker.ensure_running()
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
        signal.signal(signal.SIGTERM, handler)
    atexit.register(_kill_daemons)


def _kill_daemons() -> None:
    """Kill workers that are left at exit. multiprocessing would send SIGTERM and wait forever."""
    for child in active_children():
        if child.daemon:
            child.kill()
