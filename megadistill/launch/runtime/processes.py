"""Child processes of a node: starting them shielded from Slurm's signals, and stopping them.

Slurm signals every process of a job step, so a warning meant for the node process would kill the
roles. They therefore start with SIGUSR1 and SIGTERM blocked, and the node process stops them with
SIGINT, then SIGKILL. Each role leads its own session, so that its children are terminated with it.
"""

import errno
import faulthandler
import os
import queue
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path

from megadistill.common.utils.escaping import terminal_text
from megadistill.common.utils.logs import without_library_warnings
from megadistill.launch.runtime import orphan_killer
from megadistill.launch.runtime.compile_caches import compile_caches

STACKS = signal.SIGQUIT
"""The signal that makes a trainer dump the stacks of its threads."""
SHIELDED = (signal.SIGUSR1, signal.SIGUSR2, signal.SIGTERM, signal.SIGHUP, STACKS)
TAIL_LINES = 20
TAIL_BYTES = 32768
EXIT_NOISE = ("nanobind: ", " - leaked ", " - ... skipped remainder", "See https://nanobind.")
"""The starts of the 30 lines that Triton's bindings may print at exit, after the real error."""
UNKILLABLE_S = 60.0
MISTAKE = 2
"""Exit code of a role after a user error. Its log ends with `ERROR_PREFIX` and the message."""
ERROR_PREFIX = "megadistill: "


@dataclass(frozen=True, slots=True, kw_only=True)
class Exit:
    """The exit status of a role."""

    name: str
    code: int
    """The exit code, or the negated signal number if a signal killed the role."""
    log: Path

    def describe(self) -> str:
        if self.code < 0:
            return f"{self.name} was killed by {signal.Signals(-self.code).name}"
        return f"{self.name} ended with exit code {self.code}"

    def mistake(self) -> str:
        """Return the role's error message if it stopped on a user error, or else ""."""
        return self.tail().rpartition(ERROR_PREFIX)[2] if self.code == MISTAKE else ""

    def tail(self) -> str:
        """Return the last lines of the role's log."""
        return "\n".join(last_lines(self.log))


def last_lines(log: Path) -> list[str]:
    """Return the last lines of a log without reading the whole file."""
    with log.open("rb") as stream:
        stream.seek(max(0, log.stat().st_size - TAIL_BYTES))
        lines = stream.read().decode(errors="replace").splitlines()
    return [line for line in lines if not line.startswith(EXIT_NOISE)][-TAIL_LINES:]


@dataclass(slots=True)
class Processes:
    """A set of running roles, whose exits are reported in the order in which they happened."""

    running: dict[str, subprocess.Popen[bytes]] = field(default_factory=dict)
    # Not a SimpleQueue: its timed get() never returns when a signal interrupts it late.
    _exits: queue.Queue[Exit] = field(default_factory=queue.Queue)
    _guard: subprocess.Popen[str] | None = None

    def start(
        self,
        name: str,
        command: Sequence[str],
        environment: Mapping[str, str],
        log: Path,
        cores: Sequence[int] = (),
    ) -> None:
        """Start a role with stdout and stderr in `log`, pinned to `cores` if any are given."""
        with slurm_signals_blocked(), log.open("wb") as stream:
            self._guard = self._guard or start_guard()
            with pinned(cores):
                process = subprocess.Popen(
                    command,
                    env={**environment, **compile_caches(environment)},
                    stdin=subprocess.DEVNULL,
                    stdout=stream,
                    stderr=subprocess.STDOUT,
                    start_new_session=True,
                )
        self._tell_guard("add", process.pid)
        self.running[name] = process
        waiter = threading.Thread(target=self._wait_for, args=(name, process.pid, log), daemon=True)
        waiter.start()

    def next_exit(self, timeout_s: float) -> Exit | None:
        """Return the next role to exit and kill its children, or return None after `timeout_s`.

        Also returns None for a role that `end` has abandoned.
        """
        try:
            ended = self._exits.get(timeout=timeout_s)
        except queue.Empty:
            return None
        process = self.running.pop(ended.name, None)
        if process is None:
            return None
        kill_group(process.pid, signal.SIGKILL)  # Not reaped yet, so the pid cannot be reused.
        process.wait()
        self._tell_guard("drop", process.pid)
        return ended

    def end(self, grace_s: float, *, ask_stacks: bool = False) -> bool:
        """Terminate all running roles: send SIGINT, wait `grace_s` seconds, then send SIGKILL.

        With `ask_stacks`, trainers first dump their stacks, which shows where they were waiting. A
        process that is stuck in a driver can survive SIGKILL. It is reported and abandoned, so that
        the job can resume elsewhere. Returns whether all roles ended within `grace_s`.
        """
        for process in self.running.values():
            if ask_stacks:
                with suppress(ProcessLookupError):
                    os.kill(process.pid, STACKS)  # Not the group: it would kill the children.
            kill_group(process.pid, signal.SIGINT)
        self._drain(grace_s)
        ended_in_time = not self.running
        for process in self.running.values():
            kill_group(process.pid, signal.SIGKILL)
        self._drain(UNKILLABLE_S)
        if self.running:
            names = ", ".join(self.running)
            say(f"{names}: still alive {UNKILLABLE_S:.0f} s after SIGKILL; giving up")
            self.running.clear()
        return ended_in_time

    def close(self) -> None:
        """Stop the orphan killer, which kills any process group that it still tracks."""
        if self._guard is not None:
            self._guard.communicate(timeout=UNKILLABLE_S)
            self._guard = None

    def _drain(self, timeout_s: float) -> None:
        deadline = time.monotonic() + timeout_s
        while self.running and (remaining_s := deadline - time.monotonic()) > 0:
            self.next_exit(remaining_s)

    def _wait_for(self, name: str, pid: int, log: Path) -> None:
        """Wait for an exit in a background thread, without reaping, and queue it in order."""
        result = os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT)
        assert result is not None
        exited = result.si_code == os.CLD_EXITED
        code = result.si_status if exited else -result.si_status
        self._exits.put(Exit(name=name, code=code, log=log))

    def _tell_guard(self, action: str, pid: int) -> None:
        assert self._guard is not None
        assert self._guard.stdin is not None
        self._guard.stdin.write(f"{action} {pid}\n")
        self._guard.stdin.flush()


@contextmanager
def slurm_signals_blocked() -> Iterator[None]:
    """Block Slurm's signals, so that processes started in the block inherit the mask.

    This thread receives any pending signals when the block ends.
    """
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, SHIELDED)
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)


@contextmanager
def pinned(cores: Sequence[int]) -> Iterator[None]:
    """Pin this thread to `cores`, so that processes started in the block inherit the affinity.

    Pinning a child after it has started would miss its first threads.
    """
    original = os.sched_getaffinity(0)
    os.sched_setaffinity(0, cores or original)
    try:
        yield
    finally:
        os.sched_setaffinity(0, original)


def answer_with_stacks(file: Path) -> None:
    """Make this role dump the stacks of all threads to `file` when it receives `STACKS`.

    In roles that do not call this, the signal stays blocked.
    """
    faulthandler.register(STACKS, file.open("w"), all_threads=True)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [STACKS])


def start_guard() -> subprocess.Popen[str]:
    """Start the orphan killer, which kills this process's roles if this process dies."""
    command = [sys.executable, "-I", "-S", orphan_killer.__file__]
    return subprocess.Popen(command, stdin=subprocess.PIPE, text=True, start_new_session=True)


def kill_group(pid: int, number: signal.Signals) -> None:
    """Signal a role and its children, ignoring a role that has already exited."""
    try:
        os.killpg(pid, number)
    except ProcessLookupError:
        return


def show(text: str) -> None:
    """Write to stdout, ignoring a closed terminal or pipe."""
    try:
        sys.stdout.write(text)
        sys.stdout.flush()
    except OSError as error:
        if error.errno not in (errno.EIO, errno.EPIPE):
            raise


def say(text: str) -> None:
    """Write one line to stdout, with its control characters visible."""
    show(f"{terminal_text(text)}\n")


@dataclass(slots=True)
class LogFollower:
    """A follower that copies a log file to stdout like `tail -f`, without libraries' warnings."""

    log: Path
    _position: int = 0

    def copy(self) -> None:
        if not self.log.exists():  # The run directory was deleted.
            return
        with self.log.open("rb") as stream:
            stream.seek(self._position)
            new_bytes = stream.read()
        if new_bytes:
            self._position += len(new_bytes)
            show(without_library_warnings(new_bytes.decode(errors="replace")))
