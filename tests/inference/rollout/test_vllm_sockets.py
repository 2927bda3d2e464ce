"""vLLM's Unix sockets under a long TMPDIR."""

import os
import tempfile
import uuid
from pathlib import Path

import pytest

from megadistill.inference.backend.vllm_sockets import VARIABLE, shorten_socket_paths

zmq = pytest.importorskip("zmq")


@pytest.mark.parametrize("length", [70, 71])
def test_the_sockets_move_only_if_zeromq_cannot_bind_them_in_tmpdir(length, monkeypatch):
    with tempfile.TemporaryDirectory(dir="/tmp") as parent:
        scratch = f"{parent}/".ljust(length, "x")
        Path(scratch).mkdir()
        monkeypatch.setattr(tempfile, "tempdir", scratch)
        monkeypatch.setattr(os, "environ", {})
        shorten_socket_paths()
        path = Path(os.environ.get(VARIABLE, scratch), str(uuid.uuid4()))
        with zmq.Context() as context, context.socket(zmq.PULL) as listener:
            listener.bind(f"ipc://{path}")
        path.unlink(missing_ok=True)
    fits = length + 1 + len(path.name) <= zmq.IPC_PATH_MAX_LEN
    assert (str(path.parent) == scratch) == fits
