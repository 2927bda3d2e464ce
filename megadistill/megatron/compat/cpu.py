"""Megatron-Core on a machine without CUDA: every workaround, each with its reason.

Megatron names CUDA in three ways: functions of `torch.cuda`, the literal device "cuda", and tensor
type names. `emulated_cuda` makes all three mean the CPU while Megatron runs, and leaves torch as it
was afterwards. With a GPU it does nothing. Settings that Megatron offers itself are no business of
this module: `model.py` sets them.
"""

import contextlib
import functools
import warnings
from collections.abc import Callable, Iterator, Mapping, Sequence
from types import TracebackType
from typing import Any

import torch
from megatron.core import optimizer as megatron_optimizer
from megatron.core.distributed import param_and_grad_buffer
from megatron.core.optimizer import clip_grads, distrib_optimizer
from megatron.core.tensor_parallel import random as megatron_random
from megatron.core.transformer.moe import moe_utils, token_dispatcher
from torch import library
from torch.distributed import distributed_c10d
from torch.overrides import TorchFunctionMode

from megadistill.megatron.compat.adam import GroupStepAdam
from megadistill.support.gloo import GlooOfOneDevice, all_gather, reduce_scatter

CPU = torch.device("cpu")


class _CudaLiterals(TorchFunctionMode):
    """Reads `device="cuda"`, `pin_memory=True`, `.cuda()` and type names as their CPU meaning.

    Megatron's schedules, gradient clipping and optimizers create tensors on the literal device, its
    tied embeddings and context-parallel rotary tables call `.cuda()`, and its optimizers accept
    parameters only if `.type()` names a CUDA tensor. Costs some microseconds per torch call.
    """

    def __torch_function__(
        self,
        func: Callable[..., Any],  # torch passes any of its functions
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
    """Stands in for `torch.cuda.Stream` and `Event`: a CPU has one stream, always complete."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        """Accepts whatever a stream or an event is created with."""

    def __enter__(self) -> "_Stream":
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        """Nothing to wait for."""

    def query(self) -> bool:
        """Whether all work is done."""
        return True

    def synchronize(self) -> None:
        """Nothing to wait for."""

    def record(self, stream: object = None) -> None:
        """Nothing to mark."""

    def wait(self, stream: object = None) -> None:
        """Nothing to wait for."""

    def wait_stream(self, stream: object) -> None:
        """Nothing to wait for."""

    def wait_event(self, event: object) -> None:
        """Nothing to wait for."""

    def record_event(self, event: object = None) -> "_Stream":
        """Nothing to mark."""
        return self


def _current_device() -> Any:
    return CPU


def _nothing(*args: Any, **kwargs: Any) -> None:
    """A CPU is always synchronised, and its memory is not cached by torch."""


def _rng_state(*args: Any, **kwargs: Any) -> torch.Tensor:
    return torch.get_rng_state()


def _set_rng_state(state: torch.Tensor, *args: Any, **kwargs: Any) -> None:
    torch.set_rng_state(state)


def _on_host(tensor: Any, as_numpy: bool = False, record_stream: bool = False) -> Any:
    """Numbers of tokens as a collective takes them; Megatron's converts what comes from a GPU alone."""
    return tensor.numpy() if as_numpy and isinstance(tensor, torch.Tensor) else tensor


def _scale_in_place(_chunk: int, _flag: Any, lists: Sequence[Any], factor: float) -> None:
    """Clip gradients where they lie; Megatron's own stand-in for its kernel makes each anew."""
    sources, targets = lists
    assert sources is targets
    torch._foreach_mul_(targets, factor)


# (owner, attribute, stand-in). The optimizer rows make Megatron believe in a FusedAdam, which
# `GroupStepAdam` is in all that matters; see adam.py for what goes wrong otherwise.
_STAND_INS: tuple[tuple[Any, str, Any], ...] = (
    (distributed_c10d, "ProcessGroupGloo", GlooOfOneDevice),
    (param_and_grad_buffer, "dist_all_gather_func", all_gather),
    (param_and_grad_buffer, "dist_reduce_scatter_func", reduce_scatter),
    (torch.cuda, "current_device", _current_device),
    (torch.cuda, "synchronize", _nothing),
    (torch.cuda, "empty_cache", _nothing),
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
    # 0.16 forgets to define it where there is no Transformer Engine, and then asks whether it is None.
    (moe_utils, "te_general_gemm", None),
    (token_dispatcher, "maybe_move_tensor_to_cpu", _on_host),
)


def sum_gradients_quickly(model: torch.nn.Module) -> None:
    """Have the gradient of a step's first micro-batch copied into the fp32 sum, where Megatron adds it to zeros.

    torch adds bf16 to fp32 by way of a whole fp32 copy, which took 4 % of a step. The vocabulary's matrices keep
    Megatron's way, for which `head.gradients` is made.
    """

    def accumulate(parameter: Any) -> None:  # with Megatron's attributes
        if parameter.grad_added_to_main_grad:
            parameter.main_grad.add_(parameter.grad)
        else:
            parameter.main_grad.copy_(parameter.grad)
        parameter.grad_added_to_main_grad = True  # until Megatron empties the sum

    for name, parameter in model.named_parameters():
        if parameter.requires_grad and not name.startswith(("embedding.", "output_layer.")):
            parameter.register_post_accumulate_grad_hook(accumulate)  # type: ignore[no-untyped-call]


@functools.cache
def multiply_bf16_in_fp32() -> library.Library:
    """Replace this process's product of two bf16 matrices by the rounded one of fp32 copies.

    For CPUs whose own is a loop (`multiplies_bf16`). Registered with torch's dispatcher, since no
    function mode reaches the products of a backward pass; it holds as long as the library lives.
    """

    def product(left: torch.Tensor, right: torch.Tensor) -> torch.Tensor:
        if left.dtype == torch.bfloat16:
            return torch.mm(left.float(), right.float()).bfloat16()
        # The variant with `out` is still torch's own.
        return torch.mm(left, right, out=left.new_empty(left.shape[0], right.shape[1]))

    kernels = library.Library("aten", "IMPL")  # type: ignore[no-untyped-call]
    with warnings.catch_warnings(action="ignore"):  # that a kernel is replaced
        kernels.impl("mm", product, "CPU")  # type: ignore[no-untyped-call]
    return kernels


@contextlib.contextmanager
def emulated_cuda() -> Iterator[None]:
    """Within it Megatron runs on the CPU; nothing happens where there is a GPU. Re-entrant."""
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
