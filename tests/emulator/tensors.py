"""The Python face of device tensors: `.device`, transfers, and factories with a `device` argument."""

import contextlib
import threading

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode
from torch.utils import _device as default_device

from tests.emulator import memory
from tests.emulator.memory import HOST, device_index
from tests.emulator.operators import Operators, call, tensors_in

CPU = torch.device("cpu")
FACTORIES = default_device._device_constructors()
CONVERSIONS = (torch.as_tensor, torch.asarray)


@contextlib.contextmanager
def creating_on(index):
    """Place every tensor that is created inside on one device."""
    previous, call.device = call.device, index
    try:
        yield
    finally:
        call.device = previous


class _Transfer(torch.autograd.Function):
    @staticmethod
    def forward(ctx, tensor, index):
        ctx.source = device_index(tensor)
        with creating_on(index):
            return tensor.clone()

    @staticmethod
    def backward(ctx, gradient):
        return _transfer(gradient, ctx.source), None


def _transfer(tensor, index):
    return tensor if device_index(tensor) == index else _Transfer.apply(tensor, index)


def _to(tensor, *args, **kwargs):
    args = list(args)
    device = kwargs.pop("device", None)
    if args and isinstance(args[0], Tensor):
        other = args.pop(0)
        device = _device(other)
        args.insert(0, other.dtype)
    elif args and not isinstance(args[0], torch.dtype):
        device = args.pop(0)
    if device is None:
        return tensor.to(CPU if not tensor.is_meta else "meta", *args, **kwargs)
    index = memory.index_of(device)
    return _transfer(tensor.to(device if index == HOST else CPU, *args, **kwargs), index)


def _device(tensor):
    index = device_index(tensor)
    return tensor.device if index == HOST else torch.device("cuda", index)


def _type(tensor, dtype=None, **kwargs):
    if dtype is not None:
        return tensor.type(dtype, **kwargs)
    name = tensor.type()
    return name if device_index(tensor) == HOST else name.replace("torch.", "torch.cuda.")


def _numpy(tensor, force=False):
    if device_index(tensor) != HOST and not force:
        raise TypeError(
            f"can't convert {_device(tensor)} device type tensor to numpy. "
            "Use Tensor.cpu() to copy the tensor to host memory first."
        )
    return _transfer(tensor, HOST).numpy(force=force)


def _array(tensor, dtype=None):
    return _numpy(tensor) if dtype is None else _numpy(tensor).astype(dtype, copy=False)


def _pin_memory(tensor):
    memory.require_context()
    if device_index(tensor) != HOST:
        raise RuntimeError(f"cannot pin '{_type(tensor)}' only dense CPU tensors can be pinned")
    return tensor.clone()


def _make_device(*args, **kwargs):
    is_ordinal = len(args) == 1 and isinstance(args[0], int)
    return torch.device("cuda", *args) if is_ordinal else torch.device(*args, **kwargs)


METHODS = {
    Tensor.device.__get__: _device,
    Tensor.is_cuda.__get__: lambda tensor: device_index(tensor) != HOST,
    Tensor.is_cpu.__get__: lambda tensor: _device(tensor) == CPU,
    Tensor.get_device: device_index,
    Tensor.to: _to,
    Tensor.type_as: lambda tensor, other: _to(tensor, other),
    Tensor.cuda: lambda tensor, device=None, **_: _transfer(tensor, memory.index_of(device)),
    Tensor.cpu: lambda tensor, **_: _transfer(tensor, HOST),
    Tensor.type: _type,
    Tensor.numpy: _numpy,
    Tensor.__array__: _array,
    Tensor.tolist: lambda tensor: _transfer(tensor.detach(), HOST).tolist(),
    Tensor.pin_memory: _pin_memory,
    torch.device: _make_device,
}


class Functions(TorchFunctionMode):
    """Translates `cuda` to the CPU. Inside the call that it forwards, everything looks like a CPU."""

    def __torch_function__(self, func, types, args=(), kwargs=None):
        kwargs = kwargs or {}
        if func in METHODS and not _is_sharded(args):
            return METHODS[func](*args, **kwargs)
        if func is torch._C._nn.scaled_dot_product_attention:
            _check_attention(*args, **kwargs)
        outer = call.device, call.arguments
        call.device, call.arguments = None, args
        try:
            device = kwargs.get("device")
            if device is None and func in FACTORIES:
                device = default_device.CURRENT_DEVICE
            if kwargs.get("pin_memory"):
                memory.require_context()
                kwargs = {**kwargs, "pin_memory": False}
            if device is None and func is Tensor.new_tensor:
                device = _device(args[0])
            if device is None or func is torch._C._nn._parse_to:
                return func(*args, **kwargs)
            return _create(func, args, kwargs, device)
        finally:
            call.device, call.arguments = outer


def _check_attention(query, key, value, attn_mask=None, *_args, **_kwargs):
    """Refuse the kernel whose backward pass can return NaN on Hopper (pytorch#196678)."""
    is_half_on_gpu = device_index(query) != HOST and query.dtype.itemsize == 2
    uses_cudnn = is_half_on_gpu and torch.backends.cuda.cudnn_sdp_enabled()
    if uses_cudnn and attn_mask is not None and query.requires_grad:
        raise RuntimeError("cuDNN's backward pass of masked attention can return NaN")


def _is_sharded(args):
    """Return whether this is torch's `ShardedTensor`, which has no storage and answers for itself."""
    return bool(args) and type(args[0]).__name__ == "ShardedTensor"


def _create(func, args, kwargs, device):
    index = memory.index_of(device)
    kwargs = {**kwargs, "device": device if index == HOST else CPU}
    if func in CONVERSIONS:  # the result may share the argument's memory
        return _transfer(func(*args, **kwargs), index)
    with creating_on(index):
        result = func(*args, **kwargs)
    if index != HOST:  # wrapper subclasses are created without an operator
        for tensor in tensors_in((result,)):
            memory.place(memory.storage_of(tensor), index)
    return result


def _run_backward(run):
    def on_device_of_outputs(outputs, *args, **kwargs):
        outer, call.arguments = call.arguments, outputs
        try:
            return run(outputs, *args, **kwargs)
        finally:
            call.arguments = outer

    return on_device_of_outputs


def _backward(tensor, gradient=None, retain_graph=None, create_graph=False, inputs=None):
    torch.autograd.backward(tensor, gradient, retain_graph, create_graph, inputs=inputs)


def install(_torch):
    """Enter both modes for good, in this thread and in every thread that starts later."""
    # A function mode is suspended inside a call that it forwards. Backward passes run Python code
    # that must still see devices, so they must not be forwarded.
    torch.autograd.has_torch_function = lambda tensors: False
    Tensor.backward = _backward
    Tensor.record_stream = lambda tensor, stream: None
    torch.autograd._engine_run_backward = _run_backward(torch.autograd._engine_run_backward)

    bootstrap = threading.Thread._bootstrap_inner

    def bootstrap_with_modes(thread):
        with Functions(), Operators(Functions):
            bootstrap(thread)

    threading.Thread._bootstrap_inner = bootstrap_with_modes
    Functions().__enter__()
    Operators(Functions).__enter__()
