"""The root of an environment's processes. Its one argument is the path of its socket.

It runs none of the user's code, so it can always clean up. It reads the config from stdin, keeps a
fork server running, and forwards what the user's code prints. When stdin has more input or is
closed, or when its parent is gone, it kills all of its descendants.
"""

import logging
import mmap
import os
import select
import signal
import socket
import sys
import time
from contextlib import suppress

from megadistill.common.utils.extensions import ExtensionError
from megadistill.config.environments import EnvironmentConfig
from megadistill.inference.environments import fork_server
from megadistill.inference.environments.convention import UserCode, load_code
from megadistill.inference.environments.signals import JOB_SIGNALS
from megadistill.inference.environments.worker import seed_generators

log = logging.getLogger(__name__)

MAX_PRINTED_BYTES = 2**20
"""Amount of the user's printed output that reaches the log."""


class _Supervisor:
    def __init__(self, control: socket.socket, config: EnvironmentConfig) -> None:
        self._control = control
        self._config = config
        self._output, self._output_writer = os.pipe()
        self._num_printed = 0
        # This byte is shared with the fork server, and stays set if its import fails in any way.
        self._cannot_preload = mmap.mmap(-1, 1)

    def run(self) -> None:
        parent = os.getppid()
        server = fork_server.fork(self._serve)
        while os.getppid() == parent:
            ready, _, _ = select.select([0, self._output], [], [], fork_server.POLL_S)
            if self._output in ready:
                self._forward_output()
            if 0 in ready:
                return
            if server in dict(fork_server.exited_children()):
                fork_server.kill_descendants()
                server = fork_server.fork(self._serve)

    def _forward_output(self) -> None:
        output = os.read(self._output, 2**16)
        if self._num_printed >= MAX_PRINTED_BYTES:
            return
        self._num_printed += len(output)
        if self._num_printed >= MAX_PRINTED_BYTES:
            output += b"\nThe environment prints too much, so the rest is dropped.\n"
        with suppress(OSError):
            os.write(2, output)

    def _serve(self) -> None:
        """Become the fork server."""
        signal.signal(signal.SIGINT, signal.SIG_DFL)
        os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
        os.dup2(self._output_writer, 1)
        os.dup2(self._output_writer, 2)
        os.close(self._output)
        code = None
        if not self._cannot_preload[0]:
            self._cannot_preload[0] = True
            code = _preload(self._config)
            if code is None:
                return  # The next server leaves the import, and its errors, to the workers.
            self._cannot_preload[0] = False
        fork_server.ForkServer(self._control, self._config, code).run()


def _preload(config: EnvironmentConfig) -> UserCode | None:
    """Import the user's code, and return it if forks of this process can use it."""
    resources = fork_server.unforkable_resources()
    seed_generators(0)
    try:
        code = load_code(config)
    except ExtensionError:
        return None
    if fork_server.unforkable_resources() - resources:
        time.sleep(fork_server.POLL_S)  # A thread that was joined takes a moment to disappear.
    if added := fork_server.unforkable_resources() - resources:
        log.warning(
            "Importing the environment leaves %s open, so every worker has to import it again. "
            "To start episodes faster, open that in a function, or set reuse_instances.",
            min(added),
        )
        return None
    return code


def main() -> None:
    """Supervise until the client stops or disappears."""
    # Slurm can signal every process of a job. This one has to outlive the others.
    for number in (*JOB_SIGNALS, signal.SIGINT):
        signal.signal(number, signal.SIG_IGN)
    control = socket.socket(fileno=int(sys.argv.pop()))  # The user's module may parse arguments.
    control.set_inheritable(False)
    # A buffered read could also consume the request to stop.
    with open(0, "rb", buffering=0, closefd=False) as stdin:
        config = EnvironmentConfig.model_validate_json(stdin.readline())
    fork_server.adopt_orphans()
    try:
        _Supervisor(control, config).run()
    finally:
        fork_server.kill_descendants()


if __name__ == "__main__":
    main()
