"""Runs ATen operators on device tensors: checks their placement as CUDA does and marks the results."""

import functools
import threading

import torch
from torch._library.custom_ops import OPDEFS
from torch.utils._python_dispatch import TorchDispatchMode

from tests.emulator import memory, nccl
from tests.emulator.memory import HOST

aten = torch.ops.aten

ACROSS_DEVICES = {aten.copy_, aten._foreach_copy_, aten.set_, aten.is_same_size}
INDEXING = {aten.index, aten.index_put, aten.index_put_, aten._index_put_impl_}
"""These accept host indices into a device tensor."""
FILLING = {aten.fill_, aten.masked_fill, aten.masked_fill_, aten.where, *INDEXING}
"""Besides pointwise operators, these accept a host scalar next to device tensors."""
MATMULS = {aten.mm, aten.bmm, aten.addmm, aten.addmm_, aten.baddbmm}


class _Call(threading.local):
    """The Python call in progress, which decides where the tensors that it creates are placed."""

    device = None
    """The device index that the call asked for, if it asked for one."""
    arguments = ()
    """Composite operators create temporaries on the device of these."""


call = _Call()


def tensors_in(values):
    """Return the tensors among `values` and in the lists among them."""
    found = []
    for value in values:
        if isinstance(value, torch.Tensor):
            found.append(value)
        elif isinstance(value, list | tuple):
            found += tensors_in(value)
    return found


class Operators(TorchDispatchMode):
    def __init__(self, function_mode):
        """`function_mode` is the class of the mode that makes devices visible to Python code."""
        super().__init__()
        self._function_mode = function_mode

    @classmethod
    def _should_skip_dynamo(cls):
        """Leave out torch's wrapper that hides each call from the compiler, which is off here."""
        return False

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        kwargs = kwargs or {}
        if definition := OPDEFS.get(func._name):
            # The body of a `torch.library.custom_op` is Python code, so it is emulated, too.
            body = definition._backend_fns.get("cuda") or definition._backend_fns[None]
            with self, self._function_mode(), torch._C._EnableTorchFunction():
                return body(*args, **kwargs)
        with torch._C.DisableTorchFunction():
            tensors = tensors_in((*args, *kwargs.values()))
            indices = [memory.storage_index(tensor.untyped_storage()) for tensor in tensors]
            if func.namespace == "c10d":
                nccl.check_collective(func, args, tensors, indices)
                return func(*args, **kwargs)
            index = max(indices) if tensors else _device_of_call()
            if index != HOST:
                memory.require_context()
                _check_storage(func, tensors)
                if func.overloadpacket in ACROSS_DEVICES:
                    return func(*args, **kwargs)
                if len(set(indices)) > 1:
                    _check_mixed(func, args, tensors, indices)
            if call.device is not None:
                index = call.device
            if index == HOST:
                return func(*args, **kwargs)
            memory.require_context()
            result = _run_kernel(func, args, kwargs, index)
            for tensor in tensors_in((result,)):
                if not tensor.is_meta:
                    memory.place(tensor.untyped_storage(), index)
            return result


def _device_of_call():
    return max(map(memory.device_index, tensors_in(call.arguments)), default=HOST)


def _check_storage(func, tensors):
    if func.is_view or func.overloadpacket is aten.set_:
        return
    for tensor in tensors:
        if tensor.numel() and not tensor.untyped_storage().nbytes():
            raise RuntimeError(f"CUDA error: an illegal memory access: {func} uses freed memory")


def _check_mixed(func, args, tensors, indices):
    placed = list(zip(tensors, indices, strict=True))
    if func.overloadpacket in INDEXING and indices[0] != HOST:
        host_indices = {id(tensor) for tensor in tensors_in(args[1])}
        placed = [pair for pair in placed if pair[1] != HOST or id(pair[0]) not in host_indices]
    if _accepts_host_scalars(func):
        written = tensors[0] if func._schema.is_mutable else None
        placed = [pair for pair in placed if pair[1] != HOST or pair[0].dim() or pair[0] is written]
    found = sorted({index for _, index in placed})
    if len(found) > 1:
        names = " and ".join("cpu" if index == HOST else f"cuda:{index}" for index in found)
        raise RuntimeError(
            f"Expected all tensors to be on the same device, but found {names} in {func}"
        )


@functools.cache
def _accepts_host_scalars(func):
    return (
        torch.Tag.pointwise in func.tags
        or func.overloadpacket in FILLING
        or func.__name__.startswith("_foreach_")
    )


@functools.cache
def _is_random(func):
    return torch.Tag.nondeterministic_seeded in func.tags


def _run_kernel(func, args, kwargs, index):
    if func.overloadpacket in MATMULS:
        return _matmul(func, args, kwargs)
    if func is aten.histc.default:  # only CUDA's kernel takes integers
        return func(args[0].double(), *args[1:], **kwargs).to(args[0].dtype)
    if _is_random(func):
        with torch.cuda.default_generators[index].drawing():
            return func(*args, **kwargs)
    return func(*args, **kwargs)


def _matmul(func, args, kwargs):
    """Multiply as cuBLAS does: 16-bit inputs accumulate in fp32, and `out_dtype` may keep it."""
    operands = tensors_in(args)
    dtype = operands[-1].dtype
    if not dtype.is_floating_point:
        raise RuntimeError(f'"addmm_cuda" not implemented for {dtype}')
    if dtype.itemsize > 2 or operands[-2].dtype != dtype:
        return func(*args, **kwargs)
    out_dtype = args[-1] if isinstance(args[-1], torch.dtype) else dtype
    if operands[0].dtype not in (dtype, out_dtype):
        raise RuntimeError(f"{func}: self must have the dtype of the matrices or of the output")
    scalars = {name: value for name, value in kwargs.items() if name != "out"}
    result = func.overloadpacket.default(*(operand.float() for operand in operands), **scalars)
    out = args[0] if func.overloadpacket is aten.addmm_ else kwargs.get("out")
    if out is None:
        return result.to(out_dtype)
    if out.dtype != out_dtype:
        raise RuntimeError(f"Expected out tensor to have dtype {out_dtype}, but got {out.dtype}")
    return out.copy_(result)
