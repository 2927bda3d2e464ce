"""Starts an environment's worker processes and sends them requests, from an event loop."""

import asyncio
import errno
import json
import os
import resource
import select
import socket
import subprocess
import sys
from contextlib import suppress
from typing import Any

from megadistill.config.environments import EnvironmentConfig

GRACE_S = 3.0
"""Time for a worker to interrupt a call that exceeds its limit, after which it is killed."""
_VARIABLES = {"OMP_NUM_THREADS": "1", "CUDA_VISIBLE_DEVICES": "", "PYTHONHASHSEED": "0"}
"""The fixed hash seed gives sets of strings the same order in every engine, and after a resume."""


class WorkerError(Exception):
    """The user's code raised an exception, crashed or ran out of time."""


class Worker:
    """The connection to one worker process, which lives until the connection is closed."""

    def __init__(self, link: socket.socket) -> None:
        self._link = link
        self.is_alive = True

    async def request(self, method: str, *arguments: Any, timeout_s: float, subject: str) -> Any:
        """Return the result of a request, or raise a `WorkerError` about `subject`."""
        try:
            line = json.dumps([method, arguments, timeout_s], default=str).encode() + b"\n"
        except RecursionError, TypeError, ValueError:
            raise WorkerError(f"{subject} was given arguments that are not valid JSON") from None
        answer: dict[str, Any] = {}
        try:
            async with asyncio.timeout(timeout_s + GRACE_S):
                answer = await self._exchange(line)
        except TimeoutError:
            self.kill()
            answer = {"timed_out": True}
        except asyncio.CancelledError:
            self.kill()
            raise
        except OSError, ValueError:
            pass  # The process ended before it had sent a whole line.
        if "value" in answer:
            return answer["value"]
        if "error" in answer:
            raise WorkerError(answer["error"])
        if "timed_out" in answer:
            raise WorkerError(f"{subject} took more than {timeout_s:g} s")
        self.kill()
        if "fork_error" in answer:
            raise WorkerError(
                f"{subject} got no process ({answer['fork_error']}). Lower max_concurrent."
            )
        code = f" with exit code {answer['exit_code']}" if "exit_code" in answer else ""
        raise WorkerError(f"{subject} crashed{code}")

    def has_exited(self) -> bool:
        """Return whether an idle worker has ended, which is what makes its socket readable."""
        events = select.poll()
        events.register(self._link, select.POLLIN)
        return bool(events.poll(0))

    async def close(self, timeout_s: float) -> None:
        """Let the instance's finalizers run, and then kill the process."""
        try:
            if self.is_alive:
                with suppress(WorkerError):
                    await self.request("close", timeout_s=timeout_s, subject="closing")
        finally:
            self.kill()

    def kill(self) -> None:
        """Have the fork server kill the process. No request may be in flight."""
        self.is_alive = False
        with suppress(OSError):  # Closing is not enough if this process has forked.
            self._link.shutdown(socket.SHUT_RDWR)
        self._link.close()

    async def _exchange(self, line: bytes) -> Any:
        loop = asyncio.get_running_loop()
        with suppress(ConnectionError):  # The exit code may still be waiting to be read.
            await loop.sock_sendall(self._link, line)
        answer = bytearray()
        while chunk := await loop.sock_recv(self._link, 2**16):
            answer += chunk
            if b"\n" in chunk:
                break
        return json.loads(answer.partition(b"\n")[0])


class Workers:
    """The source of an environment's workers: a supervisor process and its fork server."""

    def __init__(self, config: EnvironmentConfig) -> None:
        self._config = config
        _allow_open_files(config.max_concurrent)
        self._start()

    async def new(self) -> Worker:
        """Ask for a new worker, without waiting for it. Raises `WorkerError`."""
        try:
            if self._process.poll() is not None:
                self.close()
                self._start()
            while (worker := self._connect()) is None:
                await asyncio.sleep(0.1)
        except OSError as error:
            raise WorkerError(f"no worker could be started: {error}") from None
        return worker

    def close(self) -> None:
        """End all processes, and wait for that."""
        with suppress(subprocess.TimeoutExpired):  # A process can be stuck in a file system.
            self._process.communicate(b"\n", timeout=60)
        self._control.close()

    def _connect(self) -> Worker | None:
        """Send the fork server a socket for a worker, or return None if there is a backlog."""
        link, other = socket.socketpair()
        with link, other:
            try:
                socket.send_fds(self._control, [b"\n"], [other.fileno()])
            except OSError as error:
                # Linux limits the descriptors in transit per user, so all engines of a node count.
                if error.errno in (errno.EAGAIN, errno.ETOOMANYREFS):
                    return None
                raise
            kept = link.dup()
        kept.setblocking(False)
        return Worker(kept)

    def _start(self) -> None:
        self._control, other = socket.socketpair()
        self._control.setblocking(False)
        module = "megadistill.inference.environments.supervisor"
        with other:
            self._process = subprocess.Popen(
                [sys.executable, "-u", "-m", module, str(other.fileno())],
                pass_fds=[other.fileno()],
                stdin=subprocess.PIPE,
                stdout=subprocess.DEVNULL,
                env=os.environ | _VARIABLES,
                start_new_session=True,  # It cleans up after this process group is killed.
            )
        assert self._process.stdin is not None
        self._process.stdin.write(self._config.model_dump_json().encode() + b"\n")
        self._process.stdin.flush()


def _allow_open_files(count: int) -> None:
    """Raise the soft limit on open files, which is often 1,024, by one for each worker."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft != hard:
        wanted = soft + count if hard == resource.RLIM_INFINITY else min(soft + count, hard)
        resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
