"""CUDA IPC handles as shared host memory, under torch's own `multiprocessing.reductions`."""

import json
import os

import torch

from tests.emulator import devices, memory


def _share(storage):
    index = memory.storage_index(storage)
    settings = storage.__dict__[memory.MARK].settings.replace(" ", "").split(",")
    is_expandable = "expandable_segments:True" in settings
    descriptor, nbytes = storage._share_fd_cpu_()
    handle = [os.getpid(), descriptor, str(devices.uuid_of(index)), is_expandable]
    return index, json.dumps(handle).encode(), nbytes, 0, b"counter", 0, b"event", True


def _open(index, handle, nbytes, offset, counter, counter_offset, event, event_sync_required):
    owner, descriptor, gpu, is_expandable = json.loads(handle)
    if is_expandable:  # As without ptrace permission.
        raise RuntimeError("pidfd_getfd: Operation not permitted")
    if owner == os.getpid():
        raise RuntimeError("CUDA error: invalid device context: a process opened its own handle")
    if gpu != str(devices.uuid_of(index)):
        raise RuntimeError(f"CUDA error: invalid resource handle: it is not of cuda:{index}")
    storage = torch.UntypedStorage.from_file(f"/proc/{owner}/fd/{descriptor}", True, nbytes)
    return memory.place(storage, index)


def install(_torch):
    torch.UntypedStorage._share_cuda_ = _share
    torch.UntypedStorage._new_shared_cuda = staticmethod(_open)
    torch.UntypedStorage._release_ipc_counter = staticmethod(lambda *args, **kwargs: None)
