"""Shards: resumable function calls whose output directory is named by a hash of the call.

    ROOT/shards/KEY/shard.json      the call, of which KEY is the hash
    ROOT/shards/KEY/output/         the function's output; a retry resumes from what it finds here
    ROOT/shards/KEY/done.json       written last; the shard is never run again
    ROOT/shards/KEY/failures.jsonl  the failed tries since the last submission
    ROOT/shards/KEY/waits.json      the jobs after which the shard must run again
    ROOT/shards/KEY/try-0.log ...   the output of each try

Each try is a separate process, `megadistill shard ROOT/shards/KEY`, so a crash, a signal or an OOM
kill costs only that try.
"""

import importlib
import json
import logging
import os
import socket
import sys
import time
import typing
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from datetime import timedelta
from functools import cached_property
from pathlib import Path
from typing import Annotated, Any, Literal, Self, TypeVar

from pydantic import (
    BaseModel,
    ConfigDict,
    SerializationInfo,
    SerializerFunctionWrapHandler,
    WrapSerializer,
)

from megadistill.common.utils.atomic import write_atomic
from megadistill.common.utils.hashing import content_hash, fingerprint
from megadistill.common.utils.json_files import read_json, read_json_lines
from megadistill.common.utils.locks import held_lock, is_locked
from megadistill.common.utils.logs import escape_log_messages, start_log, without_library_warnings
from megadistill.config.stored_split import SHARD_OUTPUT
from megadistill.launch.foreign_launchers import without_launcher
from megadistill.launch.runtime.processes import Exit, Processes, last_lines, say
from megadistill.launch.runtime.roles import threads_per_process, visible_gpus
from megadistill.launch.runtime.stopping import STOPPED, StopRequest
from megadistill.migrations.files.stored_reading import rules_as_begun
from megadistill.migrations.settings.formats import CURRENT_FORMAT

POLL_S = 0.2
REPORT_S = 60.0
"""The interval at which a worker looks for a new line in the log of each running shard."""
REPORT_CHARS = 160
GRACE_S = 30.0
"""The default time that a try has to save its work after SIGINT."""
LOCK_WAIT_S = 30.0
OUTPUT = SHARD_OUTPUT
"""The environment variable that holds a shard's output directory."""
MAY_WAIT = "MEGADISTILL_SHARD_MAY_WAIT"
"""An environment variable. If it is not empty, the shard may exit with `STOPPED` to wait for other
jobs.
"""

FAILED = "failed"
"""A file in a shard's output that means some rows failed for reasons that may be transient.

The shard counts as done, but the next invocation of its command retries those rows.
"""
EARLIER = "earlier.json"
"""A stage's list of superseded shards, whose rows the current shards may reuse."""
FOR_KEY = "key"
"""The serialization context in which arguments are dumped for hashing."""
T = TypeVar("T")


def _unless_for_key(
    value: Any, dump: SerializerFunctionWrapHandler, info: SerializationInfo
) -> Any:
    return None if info.context == FOR_KEY else dump(value)


Runtime = Annotated[T, WrapSerializer(_unless_for_key)]
"""Marks an argument that does not affect the result and is therefore left out of the key."""

_NAME = "shard_function_name"


def shard_function[Function: Callable[..., object]](name: str) -> Callable[[Function], Function]:
    """Give a function the name that the keys of its shards hash, instead of its import path.

    The function can then be moved or renamed. Changing `name` repeats all of its finished shards.
    """

    def named(function: Function) -> Function:
        setattr(function, _NAME, f"megadistill.{name}")
        return function

    return named


class ShardArguments(BaseModel):
    """Base class of the arguments of shard functions."""

    model_config = ConfigDict(extra="forbid", frozen=True)


class Upstream(ShardArguments):
    """The shards that a shard reads. Their keys are part of its key; their output is not."""

    root: Runtime[Path]
    """The directory of their stage."""
    keys: tuple[str, ...]

    @property
    def outputs(self) -> list[Path]:
        return [self.root / "shards" / key / "output" for key in self.keys]


class KnownFile(ShardArguments):
    """A file or directory that a shard reads. Its content is part of the key; its path is not."""

    path: Runtime[Path]
    content: str

    @classmethod
    def of(cls, path: Path) -> Self:
        return cls(path=path.absolute(), content=fingerprint(path))


@dataclass(frozen=True, kw_only=True)
class Shard[Arguments: ShardArguments]:
    """One call, `function(directory, arguments)`, that can run anywhere and be repeated.

    Two shards with the same function and arguments are the same work. Anything else that affects
    the result, such as the content of an input file, must be in the arguments (see `KnownFile`).
    Other shards are referred to by their keys, so that a shard can be named before they have run.
    """

    function: Callable[[Path, Arguments], object]
    """A module-level `shard_function`. Its arguments are parsed as the type that it annotates."""
    arguments: Arguments
    label: str = ""
    """A display name. Like `gpus` and `environment`, it is not part of the key."""
    gpus: int | None = None
    """Number of GPUs. If None, the shard uses all GPUs of its job or machine."""
    environment: Mapping[str, str] = field(default_factory=dict)
    """Additional environment variables of the shard's process."""
    version: int = 1
    """Raise this when the function's result changes for the same arguments."""
    hashed_as: Arguments | None = None
    """Another spelling of `arguments`, under which the same work is already stored."""

    @property
    def entry(self) -> str:
        """The function's import path, as `module:name`."""
        return f"{self.function.__module__}:{self.function.__qualname__}"

    @property
    def function_name(self) -> str:
        """The function's name in the key, which is its import path unless it declares another."""
        return getattr(self.function, _NAME, self.entry)

    @cached_property
    def key(self) -> str:
        """The hash that identifies the work, as 16 hexadecimal digits."""
        arguments = (self.hashed_as or self.arguments).model_dump(mode="json", context=FOR_KEY)
        call = {"entry": self.function_name, "version": self.version, "arguments": arguments}
        return content_hash(call)

    @property
    def name(self) -> str:
        """A unique display name."""
        return f"{self.label} [{self.key}]" if self.label else self.key


@dataclass(frozen=True, slots=True, kw_only=True)
class ShardState:
    """The state of a shard, as read from its files."""

    name: str
    status: Literal["done", "failed", "unfinished"] = "unfinished"
    """`failed` means that all of its tries have failed."""
    failures: int = 0
    detail: str = ""
    """How the last try ended, with the end of its log."""
    is_running: bool = False
    seconds: float = 0.0
    """Duration of the successful try."""


@dataclass(frozen=True, slots=True)
class ShardFolder:
    """The files of one shard."""

    path: Path

    @property
    def output(self) -> Path:
        return self.path / "output"

    @property
    def done_file(self) -> Path:
        return self.path / "done.json"

    @property
    def failures_file(self) -> Path:
        return self.path / "failures.jsonl"

    @property
    def running_file(self) -> Path:
        """The file that a running try keeps locked."""
        return self.path / "running"

    @property
    def waits_file(self) -> Path:
        return self.path / "waits.json"

    @property
    def imported_rows_file(self) -> Path:
        """Position -> row, for the rows that are taken over from a shard with another key."""
        return self.path / "imported-rows.json"

    def create(self, shard: Shard[Any], *, afresh: bool = True) -> None:
        """Create the directory with mode 0700. `afresh` clears the earlier failures."""
        root = self.path.parents[1]
        root.mkdir(mode=0o700, parents=True, exist_ok=True)
        for directory in (root / "shards", self.path, self.output):
            directory.mkdir(mode=0o700, exist_ok=True)
        if afresh:
            self.failures_file.unlink(missing_ok=True)
            self.waits_file.unlink(missing_ok=True)
        elif (read_json(self.path / "shard.json") or {}).get("format") == CURRENT_FORMAT:
            return
        values = {
            "format": CURRENT_FORMAT,
            "entry": shard.entry,
            "arguments": shard.arguments.model_dump(mode="json"),
            "name": shard.name,
            "environment": dict(shard.environment),
        }
        # Syncing can take seconds, and every submission rewrites the file anyway.
        write_atomic(self.path / "shard.json", json.dumps(values), sync=False)

    def read(self) -> dict[str, Any]:
        """Return the stored call."""
        values: dict[str, Any] = json.loads((self.path / "shard.json").read_text())
        return values

    def wait_for(self, jobs: Sequence[str]) -> None:
        """Record that the shard must run again after these jobs have ended."""
        rounds = self.waits()[1] + 1
        write_atomic(self.waits_file, json.dumps({"jobs": list(jobs), "rounds": rounds}))

    def waits(self) -> tuple[list[str], int]:
        """Return the jobs that the shard waits for, and how often it has waited so far."""
        values = read_json(self.waits_file) or {"jobs": [], "rounds": 0}
        return values["jobs"], values["rounds"]

    def failures(self) -> list[dict[str, Any]]:
        return read_json_lines(self.failures_file)

    def has_work(self, tries: int) -> bool:
        """Return whether the shard is unfinished and has failed fewer than `tries` times."""
        return not self.done_file.exists() and len(self.failures()) < tries

    def add_failure(self, exited: Exit) -> None:
        values = {
            "what": f"{exited.describe()} on {socket.gethostname()}",
            "log": exited.log.name,
            "detail": exited.tail(),
        }
        with self.failures_file.open("a") as stream:
            stream.write(json.dumps(values) + "\n")

    def next_log(self) -> Path:
        return self.path / f"try-{len(list(self.path.glob('try-*.log')))}.log"

    def state(self, tries: int) -> ShardState:
        failures = self.failures()
        values: dict[str, Any] = {"failures": len(failures)}
        if (done := read_json(self.done_file)) is not None:
            values |= {"status": "done", "seconds": done.get("seconds", 0.0)}
        elif failures:
            last = failures[-1]
            log = self.path / last["log"]
            values["detail"] = f"{last['what']}; the last lines of {log}:\n{last['detail']}"
            values["status"] = "failed" if len(failures) >= tries else "unfinished"
        name = (read_json(self.path / "shard.json") or {}).get("name", self.path.name)
        # A process that continues with other shards keeps the lock of the one that it finished.
        return ShardState(name=name, is_running=done is None and self.is_running(), **values)

    def is_running(self) -> bool:
        return self.running_file.exists() and is_locked(self.running_file)


def caller_shard() -> ShardFolder | None:
    """Return the shard in which this process runs, if there is one."""
    output = os.environ.get(OUTPUT)
    return ShardFolder(Path(output).parent) if output else None


def run_shard(path: Path, reuse: Callable[[Path, ShardArguments], bool] | None = None) -> None:
    """Run one try: call the shard's function, and write `done.json` if it returns.

    `reuse` is called first, with the same arguments. If it returns True, it has written the output.
    """
    folder = ShardFolder(path)
    if folder.done_file.exists():
        return
    escape_log_messages()
    start_log()
    logging.getLogger("megadistill").setLevel(logging.INFO)
    values = folder.read()
    function, arguments_type = load_entry(values["entry"])
    arguments = arguments_type.model_validate(values["arguments"])
    # A killed worker may have left a try running, so wait for it.
    with held_lock(folder.running_file):
        if folder.done_file.exists():
            return
        start = time.time()
        if reuse is None or not reuse(folder.output, arguments):
            function(folder.output, rules_as_begun(arguments, folder.output))
        done = {"seconds": round(time.time() - start, 3), "host": socket.gethostname()}
        write_atomic(folder.done_file, json.dumps(done))


def load_entry(entry: str) -> tuple[Callable[[Path, ShardArguments], object], type[ShardArguments]]:
    """Import a shard's function, and return it with the class of its arguments."""
    module, _, name = entry.partition(":")
    function = getattr(importlib.import_module(module), name)
    _, arguments_type, *_ = typing.get_type_hints(function).values()
    return function, arguments_type


@dataclass(slots=True, kw_only=True)
class Try:
    """A running try of a shard."""

    folder: ShardFolder
    slot: int
    log: Path
    begun: float = field(default_factory=time.monotonic)
    reports: int = 0
    last_reported: str = ""

    def report(self, name: str, say: Callable[[str], None] = say) -> None:
        """Every `REPORT_S` seconds, print the log's last line if it is new, or once its path."""
        seconds = time.monotonic() - self.begun
        if seconds // REPORT_S <= self.reports:
            return
        self.reports = int(seconds // REPORT_S)
        last = self.last_reported or f"its log is {self.log}"
        with suppress(OSError, IndexError):  # An unreadable log must not stop the work.
            text = without_library_warnings("\n".join(last_lines(self.log)))
            last = [line for line in text.splitlines() if line.strip()][-1][:REPORT_CHARS]
        if last != self.last_reported:
            self.last_reported = last
            say(f"{name}, after {timedelta(seconds=int(seconds))}: {last}")


@dataclass(slots=True, kw_only=True)
class Worker:
    """Runs shards on this machine, `slots` at a time and each up to `tries` times."""

    slots: int
    tries: int
    gpus: int = 0
    """GPUs per slot. 0 leaves CUDA_VISIBLE_DEVICES unchanged."""
    may_wait: bool = False
    """Whether a shard may exit with `STOPPED` to wait for other jobs. The caller must rerun it."""
    stop: StopRequest = field(default_factory=StopRequest)
    """When a stop is requested, the worker terminates the running tries and returns."""
    grace_s: float = GRACE_S
    """The time that a terminated try has to save its work."""
    say: Callable[[str], None] = say
    """Receives the worker's lines of output."""
    environment: Mapping[str, str] = field(default_factory=dict)
    """Additional environment variables of every try. A shard's own take precedence."""
    _processes: Processes = field(default_factory=Processes)
    _running: dict[str, Try] = field(default_factory=dict)
    """The running tries, by process name."""

    def work(self, folders: Sequence[ShardFolder]) -> None:
        """Run until every shard is done or has used up its tries, or until a stop is requested."""
        if self.stop.reason is not None:  # An earlier start of the job may still hold the locks.
            return
        waiting = deque(folder for folder in folders if folder.has_work(self.tries))
        with ExitStack() as stack:
            for folder in waiting:
                lock_shard(stack, folder)
            try:
                while (waiting or self._running) and self.stop.reason is None:
                    while waiting and len(self._running) < self.slots:
                        folder = waiting.popleft()
                        if folder.done_file.exists():  # Another shard's process has run it.
                            self.say(f"{folder.read()['name']}: done")
                        else:
                            self.start(folder)
                    if exited := self._processes.next_exit(POLL_S):
                        waiting.extend(self.finish(exited))
                    for name, running in self._running.items():
                        running.report(name, self.say)
            finally:
                self._processes.end(self.grace_s)
                self._processes.close()

    def start(self, folder: ShardFolder) -> None:
        taken = {running.slot for running in self._running.values()}
        slot = next(slot for slot in range(self.slots) if slot not in taken)
        values = folder.read()
        name = values["name"]
        environment = without_launcher(os.environ) | {"PYTHONUNBUFFERED": "1"}
        environment |= {**self.environment, **values["environment"]}
        environment |= {OUTPUT: str(folder.output), MAY_WAIT: "1" if self.may_wait else ""}
        if self.gpus:
            gpus = tuple(range(slot * self.gpus, (slot + 1) * self.gpus))
            environment["CUDA_VISIBLE_DEVICES"] = visible_gpus(gpus)
            threads = threads_per_process(self.slots * self.gpus)
            environment.setdefault("OMP_NUM_THREADS", str(threads))
        command = [sys.executable, "-m", "megadistill", "shard", str(folder.path)]
        log = folder.next_log()
        self._processes.start(name, command, environment, log)
        self._running[name] = Try(folder=folder, slot=slot, log=log)

    def finish(self, exited: Exit) -> list[ShardFolder]:
        """Record how a try ended, and return the shard if it should be tried again."""
        folder = self._running.pop(exited.name).folder
        if folder.done_file.exists():
            self.say(f"{exited.name}: done")
            return []
        if self.may_wait and exited.code == STOPPED and (jobs := folder.waits()[0]):
            self.say(f"{exited.name}: will resume after job {', '.join(jobs)}")
            return []
        folder.add_failure(exited)
        left = self.tries - len(folder.failures())
        self.say(f"{exited.describe()}; {left} tries left; the last lines of {exited.log}:")
        self.say(exited.tail())
        return [folder] if left > 0 else []


def lock_shard(stack: ExitStack, folder: ShardFolder) -> None:
    """Lock the shard until `stack` is closed, so that no other worker runs it."""
    busy = f"{folder.path}: another process is running this shard. Wait for it, or stop it."
    stack.enter_context(held_lock(folder.path / "lock", LOCK_WAIT_S, lambda: busy))
