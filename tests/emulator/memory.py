"""Device memory: host storage with a mark that names its GPU, counted like a caching allocator's."""

import functools
import os
import threading

import torch

from tests.emulator import devices

MARK = "emulated_allocation"
HOST = -1
"""The device index of host memory, as in `Tensor.get_device`."""


class _Thread(threading.local):
    device = 0
    """CUDA's current device, which is 0 in every new thread."""


current = _Thread()
_context_owner = None


def require_context():
    """Initialize CUDA in this process, or raise as CUDA does if that is impossible."""
    global _context_owner
    if _context_owner is None:
        if not devices.visible():
            raise RuntimeError("No CUDA GPUs are available")
        _context_owner = os.getpid()
    elif _context_owner != os.getpid():
        raise RuntimeError("Cannot re-initialize CUDA in forked subprocess")


def has_context():
    return _context_owner == os.getpid()


def in_bad_fork():
    return _context_owner not in (None, os.getpid())


def index_of(device):
    """Return the index of a device as torch's functions accept it; `HOST` for any other type."""
    if isinstance(device, str):
        device = torch.device(device)
    if isinstance(device, torch.device):
        if device.type != "cuda":
            return HOST
        device = device.index
    return current.device if device is None else device


class Allocator:
    """The counters of one GPU. Freed memory stays reserved until `empty_cache`."""

    def __init__(self, index):
        self.allocated = 0
        self.peak = 0
        self.reservation = devices.Reservation(index)

    def add(self, nbytes):
        wanted = self.allocated + nbytes
        if wanted > self.reservation.nbytes and not self.reservation.resize(wanted):
            raise torch.OutOfMemoryError(f"CUDA out of memory. Tried to allocate {nbytes} bytes.")
        self.allocated = wanted
        self.peak = max(self.peak, wanted)

    def empty_cache(self):
        self.reservation.resize(self.allocated)


@functools.cache
def allocator(index):
    require_context()
    if not 0 <= index < len(devices.visible()):
        raise RuntimeError(f"CUDA error: invalid device ordinal {index}")
    return Allocator(index)


def release_context():
    """Return to the state before CUDA was initialized, so that this process's forks can use it."""
    global _context_owner
    for index in range(len(devices.visible())):
        assert not allocator(index).peak, f"cuda:{index} has already held tensors"
    allocator.cache_clear()
    _context_owner = None


class Allocation:
    """The mark on a storage, which returns the storage's bytes when it is collected."""

    __slots__ = ("_allocator", "index", "nbytes", "settings")

    def __init__(self, index, nbytes):
        self.settings = torch._C._accelerator_getAllocatorSettings()
        self.index = index
        self.nbytes = 0
        self._allocator = allocator(index)
        self.resize(nbytes)

    def resize(self, nbytes):
        self._allocator.add(nbytes - self.nbytes)
        self.nbytes = nbytes

    def __del__(self):
        if self.nbytes:
            self._allocator.allocated -= self.nbytes


def storage_of(tensor):
    with torch._C.DisableTorchFunction():
        return tensor.untyped_storage()


def storage_index(storage):
    allocation = storage.__dict__.get(MARK)
    return HOST if allocation is None else allocation.index


def device_index(tensor):
    """Return the GPU that holds `tensor`, or `HOST`."""
    return storage_index(storage_of(tensor))


def place(storage, index):
    """Mark new storage as memory of `cuda:index`, or update the size of storage that has the mark."""
    allocation = storage.__dict__.get(MARK)
    if allocation is None:
        storage.__dict__[MARK] = Allocation(index, storage.nbytes())
    elif allocation.nbytes != storage.nbytes():
        allocation.resize(storage.nbytes())
    return storage


def install_storage_methods():
    """Make marked storage report its GPU, also to `torch.save`, pickle and `copy.deepcopy`."""
    storage_type = torch.UntypedStorage
    real_device = storage_type.device
    real_resize = storage_type.resize_
    real_clone = storage_type.clone

    def device(storage):
        index = storage_index(storage)
        return real_device.__get__(storage) if index == HOST else torch.device("cuda", index)

    def resize_(storage, nbytes):
        real_resize(storage, nbytes)
        index = storage_index(storage)
        return storage if index == HOST else place(storage, index)

    def clone(storage):
        index = storage_index(storage)
        return real_clone(storage) if index == HOST else place(storage.cpu(), index)

    def restore(storage, location):
        index = index_of(location)
        return None if index == HOST else place(storage, index)

    storage_type.device = property(device)
    storage_type.resize_ = resize_
    storage_type.clone = clone
    torch.serialization.register_package(0, lambda storage: None, restore)
