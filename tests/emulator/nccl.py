"""NCCL process groups: gloo carries the data, and NCCL's rules for tensors and ranks are enforced."""

import collections
import contextlib
import functools
import weakref

import torch
import torch.distributed as dist
from torch.distributed import distributed_c10d as c10d

from megadistill.common.utils.gloo import GlooOfOneDevice
from tests.emulator import devices, memory
from tests.emulator.memory import HOST
from tests.emulator.waiting import CollectiveLog

UNSUPPORTED_DTYPES = (torch.int16, torch.uint16, torch.uint32, torch.uint64)
POINT_TO_POINT = ("send", "recv_")
SLOTS = 8
SLOT_BYTES = 1024
"""The root of a broadcast runs ahead by this many messages of this size. Real slots are larger."""

_host_groups = set()
"""Names of the groups that were asked for as gloo groups. All others stand for NCCL groups."""
_bound_device = None
"""The GPU of this rank's default group."""
_log = None
_log_names = []
"""This rank's `CollectiveLog`, and the name of every rank's."""
_in_flight = collections.deque()
"""The broadcasts that this rank has sent without waiting for their receivers."""


def check_collective(func, args, tensors, indices):
    """Raise if NCCL would reject these tensors, and record which ranks the collective waits for."""
    name = func.overloadpacket.__name__
    boxed = next(argument for argument in args if isinstance(argument, torch.ScriptObject))
    group = dist.ProcessGroup.unbox(boxed)
    if group.group_name in _host_groups:
        return
    if "barrier" not in name:
        _check_tensors(name, tensors, indices, _bound_device)
    if _log is not None and name not in POINT_TO_POINT and group.size() > 1:
        ranks = dist.get_process_group_ranks(group)
        awaited = [ranks[args[2]]] if name == "broadcast_" else ranks
        _log.enter(name, group.group_name, [_log_names[rank] for rank in awaited])


def _check_tensors(name, tensors, indices, bound_device):
    memory.require_context()
    for tensor, index in zip(tensors, indices, strict=True):
        if index == HOST:
            raise RuntimeError(f"No backend type associated with device type cpu (in {name})")
        if bound_device not in (None, index):
            raise RuntimeError(
                f"Tensor found on device cuda:{index} but backend constrained to cuda:{bound_device}"
            )
        if tensor.dtype in UNSUPPORTED_DTYPES:
            raise TypeError(f"Input tensor data type is not supported for NCCL: {tensor.dtype}")
        if name not in POINT_TO_POINT and not tensor.is_contiguous():
            raise ValueError(f"Tensors must be contiguous (in {name})")


def _announce_gpu(store, rank, index):
    store.set(f"emulated-gpu/{rank}", str(devices.uuid_of(index)))


def _check_distinct_gpus(store, rank, size):
    """Raise if another rank has this rank's GPU. CPU-built vLLM workers announce none."""
    own = store.get(f"emulated-gpu/{rank}")
    for other in range(size):
        key = f"emulated-gpu/{other}"
        if other != rank and store.check([key]) and store.get(key) == own:
            # Raising closes the sockets, which the other rank may still be connecting to.
            store.set(f"duplicate-gpu/{rank}", "found")
            store.wait([f"duplicate-gpu/{other}"])
            raise dist.DistBackendError(
                f"Duplicate GPU detected: rank {rank} and rank {other} both use {own.decode()}"
            )


class ProcessGroupNCCL:
    """A group outside `torch.distributed`'s registry, as the weight broadcast creates one."""

    class Options:
        def __init__(self, is_high_priority_stream=False):
            self._timeout = c10d.default_pg_timeout

    def __init__(self, store, rank, size, options):
        _announce_gpu(store, rank, torch.cuda.current_device())
        self._group = GlooOfOneDevice(store, rank, size, options._timeout)
        _check_distinct_gpus(store, rank, size)

    def broadcast(self, tensors, options):
        _check_tensors("broadcast", tensors, [memory.device_index(one) for one in tensors], None)
        return self._group.broadcast(tensors, options)


def _init_process_group(real, backend=None, *args, device_id=None, **kwargs):
    global _bound_device, _log
    _host_groups.clear()
    _bound_device = None if device_id is None else memory.index_of(device_id)
    real("gloo", *args, **kwargs)
    if backend == "gloo":
        _host_groups.add(dist.group.WORLD.group_name)
        return
    store, rank = c10d._get_default_store(), dist.get_rank()
    _announce_gpu(store, rank, memory.index_of(device_id))
    log = CollectiveLog(memory.index_of(device_id))
    store.set(f"emulated-log/{rank}", log.name)
    dist.barrier()
    size = dist.get_world_size()
    _check_distinct_gpus(store, rank, size)
    _log_names[:] = [store.get(f"emulated-log/{other}").decode() for other in range(size)]
    _log = log


def _destroy_process_group(real, group=None):
    global _log
    while _in_flight:
        _in_flight.popleft().wait()
    if group is None and _log is not None:
        _log.close()
        _log = None
    real(group)


def _without_waiting_root(real):
    """Let the root of a small broadcast return at once, as in NCCL. gloo waits for the receivers."""

    @functools.wraps(real)
    def broadcast(tensor, src=None, group=None, async_op=False, group_src=None):
        is_root = src == dist.get_rank() or group_src == dist.get_rank(group)
        fits = tensor.is_contiguous() and tensor.nbytes <= SLOT_BYTES
        if async_op or not (is_root and fits) or _get_backend(group) == "gloo":
            return real(tensor, src, group, async_op, group_src)
        while _in_flight and (len(_in_flight) == SLOTS or _in_flight[0].is_completed()):
            _in_flight.popleft().wait()
        _in_flight.append(real(tensor.detach().clone(), src, group, True, group_src))
        return None

    return broadcast


def _new_group(real, ranks=None, timeout=None, backend=None, pg_options=None, **kwargs):
    group = real(ranks, timeout, "gloo", **kwargs)
    is_host_group = (backend or _get_backend()) == "gloo"
    if is_host_group and isinstance(group, dist.ProcessGroup):
        _host_groups.add(group.group_name)
    return group


def _get_backend(group=None):
    group = group or c10d._get_default_group()
    return dist.Backend("gloo" if group.group_name in _host_groups else "nccl")


def _object_device(group=None):
    return "cpu" if _get_backend(group) == "gloo" else "cuda"


def _coalescing_manager(group=None, device=None, async_ops=False):
    """Run collectives one by one where they would be batched on a device, which gloo cannot do."""
    if device is None:
        return c10d._coalescing_manager(group, None, async_ops)
    return contextlib.nullcontext(c10d._CoalescingManager())


def _wait_once(wait):
    """Let a transfer be waited for again, as NCCL does. gloo would wait for a second message."""
    finished = weakref.WeakSet()

    def wait_unless_finished(work, *args, **kwargs):
        if work not in finished:
            wait(work, *args, **kwargs)
            finished.add(work)
        return True

    return wait_unless_finished


def install(_torch):
    dist.Work.wait = _wait_once(dist.Work.wait)
    c10d.ProcessGroupGloo = GlooOfOneDevice  # one polling thread instead of one for each group
    c10d._get_object_coll_device = _object_device
    dist.init_process_group = functools.partial(_init_process_group, dist.init_process_group)
    dist.new_group = functools.partial(_new_group, dist.new_group)
    dist.destroy_process_group = functools.partial(
        _destroy_process_group, dist.destroy_process_group
    )
    dist.broadcast = c10d.broadcast = _without_waiting_root(c10d.broadcast)
    dist._coalescing_manager = _coalescing_manager
    dist.get_backend = _get_backend
    dist.ProcessGroupNCCL = ProcessGroupNCCL
