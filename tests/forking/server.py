"""A fork server: it does one kind of process's imports, then forks once for each request."""

import ctypes
import fcntl
import gc
import importlib
import json
import os
import resource
import runpy
import select
import signal
import socket
import sys
import tempfile
from contextlib import suppress
from pathlib import Path

from tests.forking import preloads
from tests.forking.proxy import LIMITS, NAMESPACES, WORKER

MAX_BYTES = 2**20
MAX_FILES = 16
PR_SET_NAME = 15


def main():
    """Serve requests. Only forks return from here, and they exit as any Python process does."""
    before = dict(os.environ)
    getattr(preloads, sys.argv[1])()
    set_by_imports = dict(os.environ.items() - before.items())
    sys.stdout.flush()
    output_of_imports = os.pread(2, MAX_BYTES, 0)
    _freeze_imports()

    request, (descriptor, stdin, stdout, stderr, lifeline, *namespaces) = _fork_per_request()
    with socket.socket(fileno=descriptor) as connection:
        _join_namespaces(namespaces)
        if pid := os.fork():
            # Other processes see only the server's environment, but they can read this name.
            ctypes.CDLL(None).prctl(PR_SET_NAME, request["environment"].get(WORKER, "").encode())
            _report_exit(pid, connection)
        os.setsid()
        _die_with_proxy(lifeline)
        _adopt_state(request, set_by_imports)
        for number, stream in enumerate((stdin, stdout, stderr)):
            os.dup2(stream, number)
            os.close(stream)
        connection.send(b"started %d" % os.getpid())
    os.write(2, output_of_imports)
    runpy._run_module_as_main(request["argv"][2])  # The function behind `python -m`.


def _freeze_imports():
    """Hide the server's objects from the garbage collector for good, but none of a fork's.

    vLLM's shutdown and `run_alone` unfreeze and scan all objects, so a fork would copy its heap.
    """
    gc.freeze()
    gc.freeze = gc.unfreeze = lambda: None
    get_objects = gc.get_objects
    # `run_alone` flushes the files among them.
    gc.get_objects = lambda generation=None: [*get_objects(generation), sys.stdout, sys.stderr]


def _fork_per_request():
    """Return a request and its files in each fork. The server exits when the broker hangs up."""
    with socket.socket(fileno=int(sys.argv[2])) as broker:
        while True:
            message, files, _, _ = socket.recv_fds(broker, MAX_BYTES, MAX_FILES)
            with suppress(ChildProcessError):
                while os.waitpid(-1, os.WNOHANG)[0]:
                    pass
            if not message:
                os._exit(0)
            if not os.fork():
                return json.loads(message), files
            for file in files:
                os.close(file)


def _join_namespaces(files):
    """Move to the proxy's Slurm node. Without the privilege, exit, so that it starts cold."""
    has_moved = False
    own = [Path("/proc/self/ns", name).stat() for name in NAMESPACES]
    for file, current in zip(files, own, strict=True):
        if not os.path.samestat(os.fstat(file), current):
            if ctypes.CDLL(None).setns(file, 0):
                os._exit(1)
            has_moved = True
        os.close(file)
    # Only children enter a PID namespace, and an engine must be able to see its parent.
    if has_moved and (pid := os.fork()):
        os.waitpid(pid, 0)
        os._exit(0)


def _report_exit(pid, connection):
    _, status = os.waitpid(pid, 0)
    with suppress(OSError):  # The proxy may have been killed.
        connection.send(b"exited %d" % os.waitstatus_to_exitcode(status))
    os._exit(0)


def _die_with_proxy(lifeline):
    """Have the kernel kill this process group as soon as the proxy's end of the pipe closes."""
    os.set_inheritable(lifeline, False)
    fcntl.fcntl(lifeline, fcntl.F_SETOWN, -os.getpid())
    fcntl.fcntl(lifeline, fcntl.F_SETSIG, signal.SIGKILL)
    fcntl.fcntl(lifeline, fcntl.F_SETFL, os.O_ASYNC)
    if select.select([lifeline], [], [], 0)[0]:
        os._exit(1)


def _adopt_state(request, set_by_imports):
    """Take on what the proxy inherited from its parent, and drop what new processes never share."""
    os.environ.clear()
    os.environ.update(request["environment"] | set_by_imports)
    os.chdir(request["directory"])
    os.umask(request["umask"])
    os.sched_setaffinity(0, request["cores"])
    for limit, values in zip(LIMITS, request["limits"], strict=True):
        resource.setrlimit(limit, values)
    for number in request["ignored"]:
        signal.signal(number, signal.SIG_IGN)
    signal.pthread_sigmask(signal.SIG_SETMASK, request["blocked"])
    sys.executable = request["executable"]
    sys.orig_argv = request["argv"]
    sys.argv = request["argv"][2:]
    sys.path[sys.path.index("")] = request["directory"]
    importlib.invalidate_caches()
    tempfile.tempdir = None
    # Equal generators would make code that forgets to seed them look reproducible.
    if "numpy.random" in sys.modules:
        sys.modules["numpy.random"].seed()
    if "torch" in sys.modules:
        sys.modules["torch"].default_generator.seed()
