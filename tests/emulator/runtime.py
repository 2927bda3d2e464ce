"""The functions of `torch.cuda`: devices, streams, random generators and memory statistics."""

import contextlib
import struct
import time
import types

import torch

from tests.emulator import devices, memory

CUDA_VERSION = "13.0"
NCCL_VERSION = (2, 29, 7)
CUDNN_VERSION = 92000


class Event:
    """Kernels finish before their launch returns, so an event is complete once it is recorded."""

    def __init__(self, enable_timing=False, blocking=False, interprocess=False, external=False):
        self._timing = enable_timing
        self._time = None

    def record(self, stream=None):
        memory.require_context()
        self._time = time.perf_counter()

    def elapsed_time(self, end):
        if not (self._timing and end._timing):
            raise ValueError("Both events must be created with argument 'enable_timing=True'.")
        if self._time is None or end._time is None:
            raise ValueError("Both events must be recorded before calculating elapsed time.")
        return 1000 * (end._time - self._time)

    def query(self):
        return True

    def wait(self, stream=None):
        memory.require_context()

    def synchronize(self):
        memory.require_context()


class Stream(contextlib.nullcontext):
    cuda_stream = 0

    def __init__(self, device=None, priority=0):
        super().__init__(self)
        memory.require_context()
        self.device = torch.device("cuda", _gpu(device))

    def record_event(self, event=None):
        event = event or Event()
        event.record(self)
        return event

    def wait_event(self, event):
        event.wait(self)

    def wait_stream(self, stream):
        self.wait_event(stream.record_event())

    def query(self):
        return True

    def synchronize(self):
        memory.require_context()


class Generator:
    """A GPU's random generator. Like Philox, its state is a seed and an offset, 16 bytes in all."""

    def __init__(self):
        self.manual_seed(0)

    def manual_seed(self, seed):
        self._seed = seed % 2**64
        self._offset = 0
        return self

    def initial_seed(self):
        return self._seed

    def get_state(self):
        state = bytearray(struct.pack("QQ", self._seed, self._offset))
        return torch.frombuffer(state, dtype=torch.uint8).clone()

    def set_state(self, state):
        if state.is_cuda or state.dtype != torch.uint8:
            raise TypeError("RNG state must be a torch.ByteTensor")
        if state.numel() != 16:
            raise RuntimeError("RNG state is wrong size")
        self._seed, self._offset = struct.unpack("QQ", bytes(state.tolist()))

    @contextlib.contextmanager
    def drawing(self):
        """Let one CPU kernel draw this generator's next numbers; the host's generator is unchanged."""
        host = torch.default_generator
        state = host.get_state()
        host.manual_seed(hash((self._seed, self._offset)) % 2**63)
        self._offset += 4
        try:
            yield
        finally:
            host.set_state(state)


class DeviceGuard:
    """`torch.cuda.device`."""

    def __init__(self, device):
        self._index = _gpu(device)

    def __enter__(self):
        self._previous = memory.current.device
        set_device(self._index)

    def __exit__(self, *exception):
        memory.current.device = self._previous


def _gpu(device):
    index = memory.index_of(device)
    if index == memory.HOST:
        raise ValueError(f"Expected a cuda device, but got: {device}")
    return index


def _allocator(device=None):
    memory.require_context()
    return memory.allocator(_gpu(device))


def current_device():
    memory.require_context()
    return memory.current.device


def set_device(device):
    _allocator(device)
    memory.current.device = _gpu(device)


def synchronize(device=None):
    _allocator(device)


def get_device_properties(device=None):
    _allocator(device)
    return types.SimpleNamespace(
        name=devices.NAME,
        major=9,
        minor=0,
        total_memory=devices.TOTAL_BYTES,
        multi_processor_count=132,
        memory_clock_rate=2_619_000,  # kHz
        memory_bus_width=5120,
        uuid=devices.uuid_of(_gpu(device)),
    )


def mem_get_info(device=None):
    reservation = _allocator(device).reservation
    used = reservation.nbytes + reservation.held_by_others()
    return devices.TOTAL_BYTES - used, devices.TOTAL_BYTES


def empty_cache():
    if memory.has_context():
        _allocator().empty_cache()


def reset_peak_memory_stats(device=None):
    allocator = _allocator(device)
    allocator.peak = allocator.allocated


def install(_torch):
    """Replace what `torch.cuda` asks of the driver. Its other Python functions stay as they are."""
    replacements = {
        "is_available": lambda: bool(devices.visible()),
        "device_count": lambda: len(devices.visible()),
        "is_initialized": memory.has_context,
        "_is_in_bad_fork": memory.in_bad_fork,
        "_lazy_init": memory.require_context,
        "_lazy_call": lambda function, **_: function(),
        "current_device": current_device,
        "set_device": set_device,
        "device": DeviceGuard,
        "synchronize": synchronize,
        "get_device_properties": get_device_properties,
        "can_device_access_peer": lambda device, peer: _gpu(device) != _gpu(peer),
        "Event": Event,
        "Stream": Stream,
        "current_stream": Stream,
        "default_stream": Stream,
        "stream": contextlib.nullcontext,
        "is_current_stream_capturing": lambda: False,
        "default_generators": tuple(Generator() for _ in devices.visible()),
        "empty_cache": empty_cache,
        "mem_get_info": mem_get_info,
        "memory_allocated": lambda device=None: _allocator(device).allocated,
        "memory_reserved": lambda device=None: _allocator(device).reservation.nbytes,
        "max_memory_allocated": lambda device=None: _allocator(device).peak,
        "reset_peak_memory_stats": reset_peak_memory_stats,
    }
    for module in (torch.cuda, torch.cuda.random, torch.cuda.memory):
        for name, replacement in replacements.items():
            if hasattr(module, name):
                setattr(module, name, replacement)
    torch.cuda.random.current_device = lambda: memory.current.device  # seeding is lazy in torch
    # As in torch's CPU build. In its CUDA build, `torch.accelerator` would call the driver.
    torch.accelerator.is_available = lambda: False
    torch.cuda.nvtx.range_push = lambda message: 0
    torch.cuda.nvtx.range_pop = lambda: 0
    torch.cuda.nccl.version = lambda: NCCL_VERSION
    torch.backends.cudnn.version = lambda: CUDNN_VERSION
    torch.version.cuda = CUDA_VERSION
    memory.install_storage_methods()
