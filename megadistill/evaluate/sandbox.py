"""A bubblewrap sandbox for model-generated programs.

A program has no network, a read-only root, and limits on time, memory, processes and files. It sees
the system libraries, the Python installation and an empty in-memory /box, which also holds shared
memory. It sees no home directory, /proc or other processes. When started by root, it runs under an
unused user ID. Other users need user namespaces.
"""

import errno
import functools
import os
import platform
import re
import secrets
import shutil
import signal
import struct
import subprocess
import sys
import tempfile
from collections.abc import Iterable, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Literal

import psutil

Mode = Literal["bubblewrap", "none"]
SYSTEM = ("/usr", "/bin", "/sbin", "/lib", "/lib64", "/etc/ld.so.cache", "/etc/alternatives")
DEVICES = ("/dev/null", "/dev/zero", "/dev/random", "/dev/urandom")
PATIENCE_S = 5.0
"""Seconds to wait for a killed program to exit."""
FILES = 4096
"""Maximum number of files in /box. Each takes about 1 KiB of kernel memory."""
ENVIRONMENT = {
    "PATH": "/usr/bin:/bin",
    "LANG": "C.UTF-8",
    "HOME": "/box",
    "TMPDIR": "/box",
    "OPENBLAS_NUM_THREADS": "1",
}
"""A program's environment. By default NumPy starts a thread per core, exceeding the limit."""
OWN_COUNTS = (5, 14)
"""First Linux version in which a user namespace counts only its own processes."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Limits:
    """Resource limits of a program."""

    wall_s: float = 10.0
    cpu_s: int = 10
    memory_mib: int = 2048
    """Address space of each process."""
    processes: int = 16
    file_mib: int = 16
    """Maximum size of one file, including stdout and stderr."""
    disk_mib: int = 64
    """Total size of all files and shared memory, which are kept in RAM."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ProgramResult:
    """The exit status and output of a program."""

    code: int
    """Exit status. A value below 0 or above 128 indicates the signal that killed the program."""
    stdout: str
    stderr: str
    timed_out: bool


def run_python(
    program: str,
    stdin: str = "",
    limits: Limits | None = None,
    *,
    mode: Mode = "bubblewrap",
    readable: Sequence[Path] = (),
) -> ProgramResult:
    """Run a Python program, with read access to the system directories and `readable`.

    Raises `ValueError` if the sandbox is unavailable, unless `mode` is `none`.
    """
    if mode == "bubblewrap" and (problem := missing()):
        raise ValueError(problem)
    return _run(program, stdin, limits or Limits(), mode, readable)


@functools.cache
def missing() -> str | None:
    """Explain why the sandbox is unavailable and how to fix it, or return None if it works."""
    alternative = (
        "Setting `sandbox: none` runs model-generated code with your permissions, which is unsafe."
    )
    if shutil.which("bwrap") is None:
        return f"`bwrap` was not found; install bubblewrap. {alternative}"
    program = "import os\nif os.fork() == 0:\n    os._exit(0)\nos.wait()\nprint(6 * 7)"
    outcome = _run(program, "", Limits(), "bubblewrap", ())
    if outcome.stdout == "42\n":
        return None
    reason = outcome.stderr.strip() or f"a test program exited with code {outcome.code}"
    return (
        f"bubblewrap cannot create a sandbox here: {reason}. Allow unprivileged user namespaces "
        "(sysctl kernel.unprivileged_userns_clone, user.max_user_namespaces), or run as root. "
        f"{alternative}"
    )


def _run(
    program: str, stdin: str, limits: Limits, mode: Mode, readable: Sequence[Path]
) -> ProgramResult:
    python = str(Path(sys.base_prefix) / "bin" / f"python3.{sys.version_info.minor}")
    confined = mode == "bubblewrap"
    with ExitStack() as stack:
        folder = stack.enter_context(tempfile.TemporaryDirectory())
        stdin_file = stack.enter_context(_temporary_file(stdin.encode()))
        source = stack.enter_context(_temporary_file(program.encode()))
        rules = stack.enter_context(_temporary_file(forbidden_calls() if confined else b""))
        out, err = (stack.enter_context(tempfile.TemporaryFile()) for _ in range(2))
        if confined:
            roots = [Path(sys.base_prefix), *readable]
            command = bubblewrap(limits, roots, source.fileno(), rules.fileno())
            command += [*prlimit_prefix(limits, process_limit(limits.processes)), python]
        else:
            Path(folder, "program.py").write_text(program)
            command = [*prlimit_prefix(limits, None), python]
        process = subprocess.Popen(
            [*command, "-I", "/box/program.py" if confined else "program.py"],
            stdin=stdin_file,
            stdout=out,
            stderr=err,
            env=ENVIRONMENT,
            cwd=folder,
            pass_fds=(source.fileno(), rules.fileno()),
            start_new_session=True,
        )
        try:
            code = process.wait(limits.wall_s)
            timed_out = code in (-signal.SIGXCPU, 128 + signal.SIGXCPU)
        except subprocess.TimeoutExpired:
            code = _kill(process, confined=confined)
            timed_out = True
        return ProgramResult(
            code=code,
            stdout=_read(out, limits.file_mib << 20),
            stderr=_read(err, limits.file_mib << 20),
            timed_out=timed_out,
        )


def bubblewrap(limits: Limits, readable: Iterable[Path], source: int, rules: int) -> list[str]:
    """Build the bubblewrap command prefix.

    `source` and `rules` are the file descriptors of the program and the seccomp filter.
    """
    command = [shutil.which("bwrap") or "bwrap", "--die-with-parent", "--new-session"]
    command += ["--unshare-ipc", "--unshare-pid", "--unshare-net", "--unshare-uts"]
    command += ["--hostname", "sandbox"]
    drop_privileges = ["setpriv", "--inh-caps=-all", "--ambient-caps=-all"]
    if os.geteuid() == 0:
        user = unused_user()
        drop_privileges += [
            f"--reuid={user}",
            f"--regid={user}",
            "--clear-groups",
            "--bounding-set=-all",
        ]
    else:  # CAP_SYS_ADMIN is needed to remount /box, and is dropped before the program starts.
        command += ["--unshare-user", "--uid", "1", "--gid", "1", "--cap-add", "CAP_SYS_ADMIN"]
    mounts = dict.fromkeys([*SYSTEM, *map(str, readable)], "--ro-bind-try")
    for path, binding in (mounts | dict.fromkeys(DEVICES, "--dev-bind")).items():
        # Create the parents explicitly, or only their owner could traverse them.
        for parent in [*Path(path).parents][-2::-1]:
            command += ["--perms", "0755", "--dir", str(parent)]
        command += [binding, path, path]
    command += ["--perms", "1777", "--tmpfs", "/box", "--chdir", "/box"]
    command += ["--symlink", "/box", "/dev/shm"]
    # /tmp cannot be a symlink if something is mounted under it, such as a Python environment.
    if not any(Path(path).is_relative_to("/tmp") for path in mounts):
        command += ["--symlink", "/box", "/tmp"]
    command += ["--file", str(source), "/box/program.py", "--remount-ro", "/"]
    command += ["--seccomp", str(rules)]
    mount_options = f"remount,nosuid,nodev,size={limits.disk_mib}m,nr_inodes={FILES}"
    script = f'mount -i -n -t tmpfs -o {mount_options} tmpfs /box && exec "$@"'
    return [*command, "/bin/sh", "-c", script, "sh", *drop_privileges]


def unused_user() -> int:
    """Pick a random high user ID, so that the per-user process limit is not shared."""
    ranges = [line.split() for line in Path("/proc/self/uid_map").read_text().splitlines()]
    half = min(max(int(first) + int(count) for first, _, count in ranges), 1 << 31) // 2
    return half + secrets.randbelow(half - 1)


def prlimit_prefix(limits: Limits, processes: int | None) -> list[str]:
    """Build the `prlimit` command prefix."""
    rlimits = {
        # The soft limit sends SIGXCPU. The hard limit kills the process one second later.
        "cpu": f"{limits.cpu_s}:{limits.cpu_s + 1}",
        "as": limits.memory_mib << 20,
        "fsize": limits.file_mib << 20,
        "nofile": 256,
        "core": 0,
    }
    if processes is not None:
        rlimits["nproc"] = processes
    return ["prlimit", *(f"--{name}={value}" for name, value in rlimits.items())]


def process_limit(most: int, release: str = platform.release()) -> int:
    """Return the RLIMIT_NPROC value that lets a program start `most` processes.

    On older kernels, the user's threads outside the sandbox count toward the limit too.
    """
    version = tuple(int(part) for part in re.findall(r"\d+", release)[:2])
    if version >= OWN_COUNTS or os.geteuid() == 0:
        return most
    return most + sum(
        process.info["num_threads"] or 0
        for process in psutil.process_iter(["uids", "num_threads"])
        if process.info["uids"] and process.info["uids"].real == os.getuid()
    )


FORBIDDEN = {
    # These allocate memory that no limit accounts for.
    "shmget": (29, 194),
    "semget": (64, 190),
    "msgget": (68, 186),
    "mq_open": (240, 180),
    "memfd_create": (319, 279),
    "memfd_secret": (447, 447),
    "add_key": (248, 217),
    # These create or enter namespaces.
    "unshare": (272, 97),
    "setns": (308, 268),
    # These access the memory or file descriptors of another process, such as the test driver.
    "ptrace": (101, 117),
    "process_vm_readv": (310, 270),
    "process_vm_writev": (311, 271),
    "pidfd_getfd": (438, 438),
    # These expose large kernel interfaces that the programs do not need.
    "bpf": (321, 280),
    "userfaultfd": (323, 282),
    "perf_event_open": (298, 241),
    "io_uring_setup": (425, 425),
}
"""Blocked system calls -> their numbers on x86-64 and ARM64."""
CLONE = (56, 220)
CLONE3 = 435
NEW_NAMESPACES = 0x7E020000
ARCHITECTURES = {"x86_64": 0xC000003E, "aarch64": 0xC00000B7}
X32 = 0x40000000
"""First system call number of the x32 ABI, which would otherwise bypass the filter."""


def forbidden_calls(machine: str = platform.machine()) -> bytes:
    """Build the seccomp filter in classic BPF (see linux/filter.h and linux/seccomp.h)."""
    if machine not in ARCHITECTURES:
        raise ValueError(
            f"sandbox: unsupported CPU architecture {machine}, expected one of "
            f"{list(ARCHITECTURES)}"
        )
    column = list(ARCHITECTURES).index(machine)
    load = 0x20  # BPF_LD | BPF_W | BPF_ABS
    equal = 0x15  # BPF_JMP | BPF_JEQ | BPF_K
    at_least = 0x35  # BPF_JMP | BPF_JGE | BPF_K
    any_bit = 0x45  # BPF_JMP | BPF_JSET | BPF_K
    ret = 0x06  # BPF_RET | BPF_K
    deny = 0x00050000 | errno.EPERM  # SECCOMP_RET_ERRNO
    allow = 0x7FFF0000  # SECCOMP_RET_ALLOW
    rules = [(load, 0, 0, 4), (equal, 1, 0, ARCHITECTURES[machine]), (ret, 0, 0, deny)]
    rules += [(load, 0, 0, 0), (at_least, 0, 1, X32), (ret, 0, 0, deny)]
    for numbers in FORBIDDEN.values():
        rules += [(equal, 0, 1, numbers[column]), (ret, 0, 0, deny)]
    # A filter cannot read the flags of `clone3`. ENOSYS makes libraries fall back to `clone`.
    rules += [(equal, 0, 1, CLONE3), (ret, 0, 0, 0x00050000 | errno.ENOSYS)]
    rules += [(equal, 0, 3, CLONE[column]), (load, 0, 0, 16), (any_bit, 0, 1, NEW_NAMESPACES)]
    rules += [(ret, 0, 0, deny), (ret, 0, 0, allow)]
    return b"".join(struct.pack("HBBI", *rule) for rule in rules)


def _kill(process: subprocess.Popen[bytes], *, confined: bool) -> int:
    """Kill a program and its descendants, wait for them, and return the exit status."""
    if confined:
        # When the sandbox's PID 1 dies, the kernel kills the rest, and bubblewrap waits for that.
        for child in psutil.Process(process.pid).children():
            with suppress(psutil.NoSuchProcess):  # It may have just exited.
                child.kill()
        with suppress(subprocess.TimeoutExpired):
            return process.wait(PATIENCE_S)
    os.killpg(process.pid, signal.SIGKILL)
    return process.wait()


def _temporary_file(content: bytes) -> IO[bytes]:
    """Return an anonymous temporary file with `content`, positioned at the start."""
    file = tempfile.TemporaryFile()  # noqa: SIM115 - the caller closes it
    file.write(content)
    file.seek(0)
    return file


def _read(stream: IO[bytes], max_bytes: int) -> str:
    stream.seek(0)
    return stream.read(max_bytes).decode("utf-8", "replace")
