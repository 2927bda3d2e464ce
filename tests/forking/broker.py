"""Passes each proxy's request to the fork server for its imports and environment.

Servers start on demand, so the first request costs as much as a cold start.
"""

import json
import os
import select
import socket
import subprocess
import sys
import tempfile
from contextlib import contextmanager, suppress
from pathlib import Path

from tests.forking.proxy import ROOT
from tests.forking.server import MAX_BYTES, MAX_FILES

MAX_SERVERS = 18
"""Each holds up to 0.7 GB, and the least recently used one stops first."""
READ_AFTER_IMPORT = (
    *("MEGADISTILL_", "_MEGADISTILL_", "PYTEST_", "SLURM", "SRUN_", "SBATCH_", "SUBMITIT_"),
    *("RANK", "WORLD_SIZE", "LOCAL_RANK", "LOCAL_WORLD_SIZE", "MASTER_", "GLOO_SOCKET_IFNAME"),
    *("GPU_DEVICE_ORDINAL", "ROCR_VISIBLE_DEVICES", "ZE_AFFINITY_MASK", "ENVIRONMENT", "HOSTNAME"),
    *("PATH", "PWD", "OLDPWD", "SHLVL", "TMPDIR"),
    # Megatron-Core sets these in every test process that builds a model.
    *("NVTE_FLASH_ATTN", "NVTE_FUSED_ATTN", "NVTE_UNFUSED_ATTN"),
)
"""Prefixes of the variables in which the forks of one server may differ."""


@contextmanager
def running_broker():
    """Start a broker and yield its address. It also stops if this process is killed."""
    with tempfile.TemporaryDirectory(prefix="megadistill-forks-") as folder:
        address = f"{folder}/socket"
        with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener:
            listener.bind(address)
            listener.listen()
            process = subprocess.Popen(
                [sys.executable, "-m", __name__, str(listener.fileno())],
                cwd=ROOT,
                stdin=subprocess.PIPE,
                pass_fds=[listener.fileno()],
                start_new_session=True,
            )
        with process:
            yield address


def main():
    listener = socket.socket(fileno=int(sys.argv[1]))
    servers = {}
    while sys.stdin not in select.select([sys.stdin, listener], [], [])[0]:
        files = []
        # Closing the connection makes the proxy start cold, which shows any import error.
        with listener.accept()[0] as connection, suppress(OSError):
            message, files, _, _ = socket.recv_fds(connection, MAX_BYTES, MAX_FILES)
            if message:
                request = json.loads(message)
                server = _server_for(request, servers)
                socket.send_fds(server, [message], [connection.fileno(), *files])
        for file in files:
            os.close(file)


def _server_for(request, servers):
    environment = {
        name: value
        for name, value in request["environment"].items()
        if name != "_" and not name.startswith(READ_AFTER_IMPORT)
    }
    key = (request["preload"], Path(request["executable"]).parent, frozenset(environment.items()))
    servers[key] = servers.pop(key, None) or _start_server(request, environment)
    if len(servers) > MAX_SERVERS:
        servers.pop(next(iter(servers))).close()  # It still serves the requests that it has.
    return servers[key]


def _start_server(request, environment):
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    # With -c, the `__main__` module stays empty for the command that a fork runs.
    program = "__import__('tests.forking.server').forking.server.main()"
    with theirs, tempfile.TemporaryFile() as output:
        subprocess.Popen(
            [request["executable"], "-c", program, request["preload"], str(theirs.fileno())],
            cwd=ROOT,
            env=environment | {"PATH": os.environ["PATH"]},
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            pass_fds=[theirs.fileno()],
        )
    return ours


if __name__ == "__main__":
    main()
