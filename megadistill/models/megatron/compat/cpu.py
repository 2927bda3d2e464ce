"""The workarounds that run Megatron-Core without CUDA, each with its reason.

Megatron refers to CUDA in three ways: `torch.cuda` functions, the literal device "cuda", and tensor
type names. `emulated_cuda` redirects all three to the CPU while Megatron runs, and restores PyTorch
afterward. It does nothing on a machine with a GPU. Options that Megatron itself offers are set in
`layers/model.py`, not here.
"""

import contextlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from types import TracebackType
from typing import Any

import torch
from megatron.core import optimizer as megatron_optimizer
from megatron.core.distributed import param_and_grad_buffer
from megatron.core.optimizer import clip_grads, distrib_optimizer
from megatron.core.tensor_parallel import random as megatron_random
from megatron.core.transformer.moe import token_dispatcher
from torch.distributed import distributed_c10d
from torch.overrides import TorchFunctionMode

from megadistill.common.utils.gloo import GlooOfOneDevice, all_gather, reduce_scatter
from megadistill.models.megatron.compat.adam import GroupStepAdam

CPU = torch.device("cpu")


class _CudaLiterals(TorchFunctionMode):
    """A mode that maps `device="cuda"`, `pin_memory=True`, `.cuda()` and type names to the CPU.

    Megatron's schedules, gradient clipping and optimizers create tensors on the literal device. Its
    tied embeddings and context-parallel rotary tables call `.cuda()`, and its optimizers accept a
    parameter only if `.type()` names a CUDA tensor. The mode adds a few microseconds to each
    PyTorch call.
    """

    def __torch_function__(
        self,
        func: Callable[..., Any],  # Any PyTorch function.
        types: Sequence[type],
        args: tuple[Any, ...] = (),
        kwargs: Mapping[str, Any] | None = None,
    ) -> Any:
        if func is torch.Tensor.cuda:
            return args[0]
        if func is torch.Tensor.type and len(args) == 1 and not kwargs:
            return func(*args).replace("torch.", "torch.cuda.")
        if not kwargs:
            return func(*args)
        kwargs = dict(kwargs)
        if str(kwargs.get("device")).startswith("cuda"):
            kwargs["device"] = CPU
        if kwargs.get("pin_memory"):
            kwargs["pin_memory"] = False
        return func(*args, **kwargs)


class _Stream:
    """A no-op stand-in for `torch.cuda.Stream` and `Event`, since CPU work is synchronous."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        """Accept the arguments of a stream or an event."""

    def __enter__(self) -> _Stream:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        """Do nothing."""

    def query(self) -> bool:
        """Report that all work is done."""
        return True

    def synchronize(self) -> None:
        """Do nothing."""

    def record(self, stream: object = None) -> None:
        """Do nothing."""

    def wait(self, stream: object = None) -> None:
        """Do nothing."""

    def wait_stream(self, stream: object) -> None:
        """Do nothing."""

    def wait_event(self, event: object) -> None:
        """Do nothing."""

    def record_event(self, event: object = None) -> _Stream:
        """Return this object as the event."""
        return self


def _current_device() -> Any:
    return CPU


def _no_op(*args: Any, **kwargs: Any) -> None:
    """Do nothing: a CPU is always synchronized, and PyTorch does not cache its memory."""


def _rng_state(*args: Any, **kwargs: Any) -> torch.Tensor:
    return torch.get_rng_state()


def _set_rng_state(state: torch.Tensor, *args: Any, **kwargs: Any) -> None:
    torch.set_rng_state(state)


def _on_host(tensor: Any, as_numpy: bool = False, record_stream: bool = False) -> Any:
    """Convert token counts to NumPy for the all-to-all. Megatron converts only GPU tensors."""
    return tensor.numpy() if as_numpy and isinstance(tensor, torch.Tensor) else tensor


def _scale_in_place(_chunk: int, _flag: Any, lists: Sequence[Any], factor: float) -> None:
    """Scale gradients in place for clipping. Megatron's own fallback reallocates each one."""
    sources, targets = lists
    assert sources is targets
    torch._foreach_mul_(targets, factor)


# Each row is (owner, attribute, stand-in). The optimizer rows make Megatron treat `GroupStepAdam`
# as FusedAdam; adam.py explains what goes wrong otherwise.
_STAND_INS: tuple[tuple[Any, str, Any], ...] = (
    (distributed_c10d, "ProcessGroupGloo", GlooOfOneDevice),
    (param_and_grad_buffer, "dist_all_gather_func", all_gather),
    (param_and_grad_buffer, "dist_reduce_scatter_func", reduce_scatter),
    (torch.cuda, "current_device", _current_device),
    (torch.cuda, "synchronize", _no_op),
    (torch.cuda, "empty_cache", _no_op),
    (torch.cuda, "is_current_stream_capturing", lambda: False),
    (torch.cuda, "Stream", _Stream),
    (torch.cuda, "Event", _Stream),
    (torch.cuda, "current_stream", _Stream),
    (torch.cuda, "stream", lambda _stream: contextlib.nullcontext()),
    (torch.cuda, "manual_seed", torch.manual_seed),
    (torch.cuda, "get_rng_state", _rng_state),
    (torch.cuda, "set_rng_state", _set_rng_state),
    (megatron_random, "_get_cuda_rng_state", _rng_state),
    (megatron_random, "_set_cuda_rng_state", _set_rng_state),
    (megatron_optimizer, "Adam", GroupStepAdam),
    (megatron_optimizer, "USING_PYTORCH_OPTIMIZER", False),
    (clip_grads, "multi_tensor_scale_impl", _scale_in_place),
    (distrib_optimizer, "Adam", GroupStepAdam),
    (distrib_optimizer, "HAVE_APEX_OR_TE", True),
    (distrib_optimizer, "USING_APEX_OPTIMIZER", True),
    (token_dispatcher, "maybe_move_tensor_to_cpu", _on_host),
)


def speed_up_gradient_accumulation(model: torch.nn.Module) -> None:
    """Copy the first micro-batch's gradient into the fp32 buffer instead of adding it to zeros.

    PyTorch adds bf16 to fp32 through a full fp32 temporary, which took 4% of a step. The embedding
    and the LM head keep Megatron's accumulation, which `head.gradients` relies on.
    """

    def accumulate(parameter: Any) -> None:  # A parameter with Megatron's extra attributes.
        if parameter.grad_added_to_main_grad:
            parameter.main_grad.add_(parameter.grad)
        else:
            parameter.main_grad.copy_(parameter.grad)
        parameter.grad_added_to_main_grad = True  # Megatron resets this when it zeroes the buffer.

    for name, parameter in model.named_parameters():
        if parameter.requires_grad and not name.startswith(("embedding.", "output_layer.")):
            parameter.register_post_accumulate_grad_hook(accumulate)  # type: ignore[no-untyped-call]


@contextlib.contextmanager
def emulated_cuda() -> Iterator[None]:
    """Run Megatron on the CPU within this context. It is reentrant, and a no-op with a GPU."""
    if torch.cuda.is_available() or torch.cuda.current_device is _current_device:
        yield
        return
    originals = [(owner, name, getattr(owner, name, None)) for owner, name, _ in _STAND_INS]
    try:
        for owner, name, stand_in in _STAND_INS:
            setattr(owner, name, stand_in)
        with _CudaLiterals():
            yield
    finally:
        for owner, name, original in originals:
            setattr(owner, name, original)
