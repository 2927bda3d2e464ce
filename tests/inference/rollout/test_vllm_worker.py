"""The weight receiver in a vLLM worker."""

import os
from types import SimpleNamespace

import pytest
import torch

from megadistill.inference.weight_sync.checksum import Checksum

pytestmark = pytest.mark.vllm


def test_the_first_broadcast_runs_without_the_nccl_settings_that_vllm_pins(monkeypatch):
    from vllm.utils import nccl

    from megadistill.inference.backend import vllm_worker

    monkeypatch.setattr(os, "environ", {})
    monkeypatch.setattr(nccl, "_unpinned_env", None)
    monkeypatch.setattr(nccl, "_nccl_has_no_cache", lambda: True)
    nccl.pin_nccl_env({"NCCL_PROTO": "Simple"})  # VLLM_BATCH_INVARIANT does this on GPUs.
    protocols = []

    def receive(link):
        for name in ("first", "second"):
            protocols.append(os.environ.get("NCCL_PROTO"))
            yield name, torch.ones(1)

    monkeypatch.setattr(vllm_worker, "receive", receive)
    inputs = SimpleNamespace(of=lambda name, tensor: [(name, tensor)])
    transfer = SimpleNamespace(_link=object(), _checksum=Checksum(), _inputs=inputs)
    tensors = vllm_worker.PublishedTransfer._tensors(transfer, vllm_worker.PublishedUpdate())
    assert [name for name, _ in tensors] == ["first", "second"]
    assert protocols == [None, "Simple"]
