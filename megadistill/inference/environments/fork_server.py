"""A process that imports the user's code once, and forks a worker for each socket it receives.

Forks share the imported modules' memory, and all start from the same state. When the other end of
a worker's socket is closed, the worker is killed with everything that it started.
"""

import ctypes
import fcntl
import gc
import json
import os
import select
import signal
import socket
import threading
import time
import traceback
from collections.abc import Callable, Collection, Iterator
from contextlib import suppress
from pathlib import Path

import psutil

from megadistill.config.environments import EnvironmentConfig
from megadistill.inference.environments import worker
from megadistill.inference.environments.convention import UserCode
from megadistill.inference.environments.signals import survive_job_signals

POLL_S = 0.1
"""Longest time until the exit of a child process is noticed."""
SWEEP_S = 1.0
"""Shortest time between two searches for orphans, each of which reads the whole process table."""
_PR_SET_CHILD_SUBREAPER = 36


class ForkServer:
    """The parent of the workers."""

    def __init__(
        self, control: socket.socket, config: EnvironmentConfig, code: UserCode | None
    ) -> None:
        self._control = control
        self._config = config
        self._code = code
        self._links: dict[int, int] = {}
        """The descriptor of each worker's socket, by process ID."""
        self._events = select.poll()
        self._events.register(control, select.POLLIN)

    def run(self) -> None:
        """Serve until the control socket is closed."""
        started_by_import = {child.pid for child in psutil.Process().children()}
        gc.freeze()  # Otherwise, a collection in a worker would copy the shared pages.
        sweep_time = float("inf")
        while self._handle_events():
            for pid, exit_code in exited_children():
                if pid in self._links:
                    self._release(pid, {"exit_code": exit_code})
                sweep_time = min(sweep_time, time.monotonic() + SWEEP_S)
            if time.monotonic() > sweep_time:
                # Their own children are adopted next, and their exits schedule another sweep.
                kill_children(spared=started_by_import | self._links.keys())
                sweep_time = float("inf")
        kill_descendants()

    def _handle_events(self) -> bool:
        """Kill and start workers as requested, and return whether the client is still there."""
        ready = dict(self._events.poll(1000 * POLL_S))
        for pid in [pid for pid, link in self._links.items() if link in ready]:
            os.kill(pid, signal.SIGKILL)
            self._release(pid, {})
        if self._control.fileno() not in ready:
            return True
        message, links, _, _ = socket.recv_fds(self._control, 1, 1)
        for link in links:
            self._start_worker(link)
        return bool(message)

    def _start_worker(self, link: int) -> None:
        def serve() -> None:
            os.set_inheritable(link, False)
            self._control.close()
            for other in self._links.values():
                os.close(other)
            with suppress(ConnectionError):
                worker.serve(socket.socket(fileno=link), self._config, self._code)

        try:
            self._links[fork(serve)] = link
        except OSError as error:  # The node is out of memory or processes.
            _send_and_close(link, {"fork_error": str(error)})
        else:
            self._events.register(link, select.POLLHUP)

    def _release(self, pid: int, message: object) -> None:
        with suppress(ProcessLookupError, PermissionError):
            os.killpg(pid, signal.SIGKILL)
        link = self._links.pop(pid)
        self._events.unregister(link)
        _send_and_close(link, message)


def _send_and_close(descriptor: int, message: object) -> None:
    with socket.socket(fileno=descriptor) as link, suppress(OSError):
        link.send(json.dumps(message).encode() + b"\n", socket.MSG_DONTWAIT)


def fork(function: Callable[[], None]) -> int:
    """Run a function in a child that has its own process group and adopts its orphans."""
    if pid := os.fork():
        return pid
    try:
        survive_job_signals()
        os.setpgid(0, 0)
        adopt_orphans()
        function()
    except BaseException:  # noqa: BLE001 - the child must never return to its parent's code
        traceback.print_exc()
    finally:
        os._exit(0)


def adopt_orphans() -> None:
    """Become the parent of descendants whose own parent exits, even those in other sessions."""
    if prctl := getattr(ctypes.CDLL(None), "prctl", None):  # Only Linux has it.
        prctl(_PR_SET_CHILD_SUBREAPER, ctypes.c_ulong(1))


def exited_children() -> Iterator[tuple[int, int]]:
    """Reap the children that have exited, and yield their IDs and exit codes."""
    with suppress(ChildProcessError):
        while (child := os.waitpid(-1, os.WNOHANG))[0]:
            yield child[0], os.waitstatus_to_exitcode(child[1])


def kill_children(spared: Collection[int] = ()) -> list[int]:
    """Kill the direct children of this process, and return their IDs."""
    killed = []
    for child in psutil.Process().children():
        if child.pid not in spared:
            with suppress(psutil.Error):
                child.kill()
                killed.append(child.pid)
    return killed


def kill_descendants() -> None:
    """Kill and reap one generation after another. This process must adopt orphans."""
    while killed := kill_children():
        for pid in killed:
            os.waitpid(pid, 0)


def unforkable_resources() -> set[str]:
    """Name the threads, which a fork would lose, and the open inputs that it would share."""
    process = psutil.Process()
    # tqdm leaves this thread behind after any progress bar, and works without it.
    threads = [thread for thread in threading.enumerate() if type(thread).__name__ != "TMonitor"]
    files = [file for file in process.open_files() if getattr(file, "mode", "r") not in ("w", "a")]
    return {
        *(f"the thread {thread.name}" for thread in threads),
        *(f"the native thread {name}" for name in _native_threads(process)),
        *(f"the file {file.path}" for file in files),
        *(f"socket {connection.fd}" for connection in process.net_connections("all")),
        *(f"pipe {descriptor}" for descriptor in _input_pipes()),
    }


def _native_threads(process: psutil.Process) -> Iterator[str]:
    """Name the threads that Python did not start, such as the pools of Polars and OpenMP."""
    known = {thread.native_id for thread in threading.enumerate()}
    for thread_id in {thread.id for thread in process.threads()} - known:
        name = ""
        with suppress(OSError):  # Only Linux has this file.
            name = Path(f"/proc/self/task/{thread_id}/comm").read_text(errors="replace").strip()
        # Importing pandas or PyArrow starts this thread, and the allocator works without it.
        if name != "jemalloc_bg_thd":
            yield f"{name} ({thread_id})"


def _input_pipes() -> Iterator[int]:
    """Yield the descriptors of the pipes that this process reads, such as a helper's output."""
    for path in filter(Path.is_fifo, Path("/dev/fd").iterdir()):
        descriptor = int(path.name)
        with suppress(OSError):  # A thread of the user's has closed it.
            if fcntl.fcntl(descriptor, fcntl.F_GETFL) & os.O_ACCMODE != os.O_WRONLY:
                yield descriptor
