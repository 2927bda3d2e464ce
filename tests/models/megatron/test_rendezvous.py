"""Ranks agree on a token, and read only messages that are signed with it. All run on loopback."""

import os
import pickle
import subprocess
import sys
from datetime import timedelta

import pytest
import torch.distributed as dist

from megadistill.common.utils import signing
from megadistill.common.utils.listening import TOKEN_DIRECTORY
from megadistill.common.utils.rendezvous import TOKEN_PREFIX, open_store
from megadistill.launch.runtime.node_context import free_port
from megadistill.models.megatron import transport

RANK = """
import os, sys
from datetime import timedelta
import torch.distributed as dist
from megadistill.common.utils import signing
from megadistill.common.utils.rendezvous import open_store

rank = int(os.environ["RANK"])
dist.init_process_group("gloo", store=open_store(rank, 2, timedelta(minutes=5)), rank=rank, world_size=2)
gathered = [None, None]
dist.all_gather_object(gathered, {"rank": rank})
assert gathered == [{"rank": 0}, {"rank": 1}]
if rank == 0:
    signing.sign_with(b"the token of another run")
try:
    dist.broadcast_object_list(["unwanted"], src=0)
except RuntimeError as error:
    sys.stdout.write(f"rank {rank}: {error}")
dist.barrier()
dist.destroy_process_group()
"""


@pytest.mark.integration
@pytest.mark.parametrize("launcher", ["variables", "torchrun"])
def test_object_collectives_accept_only_the_runs_own_messages(launcher, tmp_path):
    script = tmp_path / "rank.py"
    script.write_text(RANK)
    port = str(free_port())
    shared = {**os.environ, TOKEN_DIRECTORY: str(tmp_path), "GLOO_SOCKET_IFNAME": "lo"}
    if launcher == "torchrun":
        torchrun = ["-m", "torch.distributed.run", "--nproc-per-node=2", f"--master-port={port}"]
        starts = [([*torchrun, "--master-addr=127.0.0.1", script], {})]
    else:
        place = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": port}
        starts = [([script], place | {"RANK": rank}) for rank in "01"]
    processes = [
        subprocess.Popen([sys.executable, *words], env=shared | own, stdout=subprocess.PIPE)
        for words, own in starts
    ]
    output = b"".join(process.communicate(timeout=600)[0] for process in processes).decode()
    assert [process.returncode for process in processes] == [0] * len(processes)
    assert output.startswith("rank 1: ")
    assert "signature" in output
    assert list(tmp_path.iterdir()) == [script]


@pytest.mark.parametrize("name", [f"{TOKEN_PREFIX}of-another-run", "known-text"])
def test_a_rank_refuses_a_store_whose_host_has_no_token_in_its_run(name, tmp_path, monkeypatch):
    (tmp_path / "known-text").write_text("not a secret")
    port = free_port()
    for variable, value in {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(port)}.items():
        monkeypatch.setenv(variable, value)
    store = dist.HashStore()
    store.set("token-file/0", name)
    monkeypatch.setattr(dist, "TCPStore", lambda *_, **__: store)
    with pytest.raises(ValueError, match=TOKEN_DIRECTORY):
        open_store(1, 2, timedelta(seconds=30), shared=tmp_path)


def test_the_transport_unpickles_nothing_that_another_token_has_signed(monkeypatch):
    monkeypatch.setattr(signing, "_token", bytearray(b"another run"))
    foreign, _ = transport._encode({"a": 1})
    monkeypatch.setattr(signing, "_token", bytearray(b"this run"))
    own, _ = transport._encode({"a": 1})
    assert pickle.loads(transport._open(own)[0]) == {"a": 1}
    monkeypatch.setattr(pickle, "loads", lambda *_: pytest.fail("unpickled"))
    for header in (foreign, own[signing.SIGNATURE_BYTES :], own[:-1] + b"x", b""):
        with pytest.raises(RuntimeError, match="signature"):
            transport._open(header)
