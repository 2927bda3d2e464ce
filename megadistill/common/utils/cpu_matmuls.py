"""Matmul kernels for the CPUs on which PyTorch's default ones are slow.

They are registered with the dispatcher, because function modes do not apply in the backward pass.
The choice depends only on the kind of CPU, and never on a timing, so a resumed run rounds the same.

Shape legend: a matmul multiplies `[M, K]` by `[K, N]`.
"""

import functools
import warnings
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from typing import Any

import torch
from torch import Tensor, library

from megadistill.common.utils.processor import has_slow_mkl

MIN_ONEDNN_SIDE = 128
"""The smallest M, K and N for oneDNN, which generates a kernel for each new shape."""
BLOCK_ROWS = 2048
"""Rows that are accumulated at a time, which bounds the temporary product."""


@contextmanager
def fast_fp32_matmuls() -> Iterator[None]:
    """Use oneDNN within this context if MKL is slow on this CPU, and restore PyTorch afterward."""
    with ExitStack() as stack:
        if has_slow_mkl():
            stack.callback(multiply_fp32_in_onednn.__wrapped__()._destroy)
        yield


@functools.cache
def multiply_bf16_in_fp32() -> library.Library:
    """Make this process compute bf16 matmuls in fp32, and round the result to bf16.

    This is for CPUs on which PyTorch's bf16 matmul is a slow loop (see `multiplies_bf16`).
    """

    def mm(default: Callable[..., Tensor], left_MK: Tensor, right_KN: Tensor) -> Tensor:
        if left_MK.dtype == right_KN.dtype == torch.bfloat16:
            return default(left_MK.float(), right_KN.float()).bfloat16()
        return default(left_MK, right_KN)

    return _override({"mm": mm})


@functools.cache
def multiply_fp32_in_onednn() -> library.Library:
    """Make this process compute large fp32 matmuls with oneDNN instead of MKL."""
    return _override({"mm": _mm, "mm.out": _mm, "addmm_": _addmm_in_place})


def _mm(default: Callable[..., Tensor], left_MK: Tensor, right_KN: Tensor, **out: Tensor) -> Tensor:
    if not _suits_onednn(left_MK, right_KN, *out.values()):
        return default(left_MK, right_KN, **out)
    product_MN = _onednn_product(left_MK, right_KN)
    return out["out"].copy_(product_MN) if out else product_MN


def _addmm_in_place(
    default: Callable[..., Tensor],
    sum_MN: Tensor,
    left_MK: Tensor,
    right_KN: Tensor,
    **scales: float,
) -> Tensor:
    if scales or not _suits_onednn(left_MK, right_KN, sum_MN):
        return default(sum_MN, left_MK, right_KN, **scales)
    for start in range(0, len(sum_MN), BLOCK_ROWS):
        rows = slice(start, start + BLOCK_ROWS)
        sum_MN[rows].add_(_onednn_product(left_MK[rows], right_KN))
    return sum_MN


def _suits_onednn(left_MK: Tensor, right_KN: Tensor, *results_MN: Tensor) -> bool:
    """Return whether this is a valid, large fp32 matmul that PyTorch would give to MKL."""
    return (
        all(
            one.dtype == torch.float32 and one.ndim == 2 for one in (left_MK, right_KN, *results_MN)
        )
        and min(*left_MK.shape, *right_KN.shape) >= MIN_ONEDNN_SIDE
        and left_MK.shape[1] == right_KN.shape[0]
        and all(one.shape == (left_MK.shape[0], right_KN.shape[1]) for one in results_MN)
        and bool(torch.backends.mkldnn.enabled)
        and torch.backends.mkldnn.matmul.fp32_precision != "bf16"  # type: ignore[attr-defined]
    )


def _onednn_product(left_MK: Tensor, right_KN: Tensor) -> Tensor:
    # oneDNN has fast kernels only for a dense matrix or its transpose.
    weight_NK = right_KN.t() if right_KN.is_contiguous() else right_KN.t().contiguous()
    product_MN: Tensor = torch.ops.mkldnn._linear_pointwise(
        left_MK, weight_NK, None, "none", [], ""
    )
    return product_MN


def _override(kernels: Mapping[str, Callable[..., Tensor]]) -> library.Library:
    """Register CPU kernels, whose first argument is the kernel that they replace.

    They stay in effect as long as the returned library is alive.
    """
    overrides = library.Library("aten", "IMPL")  # type: ignore[no-untyped-call]
    for name, kernel in kernels.items():
        replaced = library.get_kernel(f"aten::{name}", "CPU")
        call = functools.partial(_call, kernel, replaced.call_boxed)
        with warnings.catch_warnings(action="ignore"):  # PyTorch warns when a kernel is overridden.
            overrides.impl(name, call, "CPU", with_keyset=True)  # type: ignore[no-untyped-call]
    return overrides


def _call(
    kernel: Callable[..., Tensor],
    replaced: Callable[..., Tensor],
    keys: torch.DispatchKeySet,
    *args: Tensor,
    **kwargs: Any,  # The operator's keyword arguments, passed through.
) -> Tensor:
    return kernel(functools.partial(replaced, keys), *args, **kwargs)
