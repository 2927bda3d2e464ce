"""The directory of the Unix sockets between vLLM's processes."""

import os
import tempfile

VARIABLE = "VLLM_RPC_BASE_PATH"
MAX_BYTES = 70
"""A socket's path has at most 107 bytes, and vLLM appends a slash and a UUID to the directory."""
SHORT_DIRECTORIES = ("/tmp", "/dev/shm", "/var/tmp")


def shorten_socket_paths() -> None:
    """Move this process's vLLM sockets if their directory, by default TMPDIR, is too long."""
    if len(os.fsencode(os.environ.get(VARIABLE) or tempfile.gettempdir())) <= MAX_BYTES:
        return
    for directory in SHORT_DIRECTORIES:
        if os.access(directory, os.W_OK | os.X_OK):
            os.environ[VARIABLE] = directory
            return
