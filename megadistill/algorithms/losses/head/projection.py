"""The LM head's three matmuls: a chunk's logits, the hidden gradient and the weight gradient.

Logits must never be rounded to bf16, which would cost 2e-3 in a log-prob. A GPU can multiply bf16
inputs into an fp32 output. A CPU cannot, so the weight is upcast block by block and multiplied in
fp32. To use the CPU's bf16 units, oneDNN is allowed to round its inputs to bf16. That is exact,
because they were bf16 to begin with. On a CPU without those units, the gradient matmuls also use
fp32 tiles.

Shape legend: T tokens, C tokens of one chunk, V this rank's vocabulary, I one slice of it, D hidden
size. A tile is the gradient of one chunk's logits, `[C, V]`.
"""

from collections.abc import Iterator
from contextlib import contextmanager, nullcontext

import torch
from torch import Tensor

from megadistill.common.utils.processor import multiplies_bf16

# Weight rows upcast or multiplied at a time. A block of 2048 rows stays in the CPU's cache.
CPU_BLOCK_ROWS = 2048
# Elements of a tile processed at a time: 4 MB of fp32 on a CPU, and few kernel launches on a GPU.
CPU_BLOCK_ELEMENTS = 2**20
GPU_BLOCK_ELEMENTS = 2**26
# Rows of logits are padded to a multiple of this many elements; see `logits_buffer`.
ROW_MULTIPLE = 64


@contextmanager
def _bf16_inputs_are_exact() -> Iterator[None]:
    matmul = torch.backends.mkldnn.matmul  # type: ignore[attr-defined]  # created at import time
    before = matmul.fp32_precision
    matmul.fp32_precision = "bf16"
    try:
        yield
    finally:
        matmul.fp32_precision = before


def is_half_precision(weight_VD: Tensor) -> bool:
    """Return whether the tensor has a 16-bit dtype, to which gradient tiles must be cast."""
    return weight_VD.dtype in (torch.bfloat16, torch.float16)


def tile_dtype(weight_VD: Tensor) -> torch.dtype:
    """Return the dtype of gradient tiles: the weight's, unless this CPU is slow at bf16 matmuls."""
    slow = weight_VD.dtype == torch.bfloat16 and not weight_VD.is_cuda and not multiplies_bf16()
    return torch.float32 if slow else weight_VD.dtype


def row_blocks(tile_CV: Tensor, *, least_columns: int = 1) -> list[slice]:
    """Split a tile's rows into blocks that stay in cache for several elementwise passes.

    If ranks communicate in each block, they must pass the same `least_columns`, no smaller than any
    rank's tile, so that they get the same blocks.
    """
    elements = GPU_BLOCK_ELEMENTS if tile_CV.is_cuda else CPU_BLOCK_ELEMENTS
    num_rows, num_columns = tile_CV.shape
    size = max(1, elements // max(num_columns, least_columns))
    return [slice(s, min(s + size, num_rows)) for s in range(0, num_rows, size)]


def logits_buffer(hidden_TD: Tensor, num_rows: int, num_ids: int, dtype: torch.dtype) -> Tensor:
    """Allocate a chunk of logits whose rows start at multiples of 256 bytes.

    Hopper's tensor memory accelerator (TMA) needs strides that are multiples of 16 bytes.
    """
    width = -(-num_ids // ROW_MULTIPLE) * ROW_MULTIPLE
    return hidden_TD.new_empty(num_rows, width, dtype=dtype)[:, :num_ids]


def aligned_slices(weight_VD: Tensor) -> list[slice]:
    """Split the vocabulary into a slice whose size is a multiple of 8, and the remainder.

    The fast cuBLAS kernels need sizes that are multiples of 16 bytes.
    """
    num_ids = weight_VD.shape[0]
    aligned = num_ids - num_ids % 8
    return [ids for ids in (slice(aligned), slice(aligned, num_ids)) if ids.stop > (ids.start or 0)]


def project(hidden_CD: Tensor, weight_VD: Tensor, temperature: float, out_CV: Tensor) -> Tensor:
    """Write `hidden @ weight.T / temperature` to `out_CV`, in fp32 (or fp64) throughout."""
    if is_half_precision(weight_VD) and weight_VD.is_cuda:
        for ids in aligned_slices(weight_VD):
            out_CI = out_CV[:, ids]
            weight_DI = weight_VD[ids].t()
            scale = 1.0 / temperature
            # With beta = 0, the buffer's previous contents are not read.
            torch.addmm(
                out_CI, hidden_CD, weight_DI, torch.float32, beta=0.0, alpha=scale, out=out_CI
            )
        return out_CV
    if not is_half_precision(weight_VD):
        torch.mm(hidden_CD, weight_VD.t(), out=out_CV)
    else:
        _project_upcast(hidden_CD, weight_VD, out_CV)
    return out_CV if temperature == 1.0 else out_CV.mul_(1.0 / temperature)


def _project_upcast(hidden_CD: Tensor, weight_VD: Tensor, out_CV: Tensor) -> None:
    hidden_CD = hidden_CD.float()
    block_VD = torch.empty(CPU_BLOCK_ROWS, weight_VD.shape[1])
    exact = weight_VD.dtype == torch.bfloat16
    with _bf16_inputs_are_exact() if exact else nullcontext():
        for start in range(0, weight_VD.shape[0], CPU_BLOCK_ROWS):
            rows = weight_VD[start : start + CPU_BLOCK_ROWS]
            upcast = block_VD[: rows.shape[0]].copy_(rows)
            torch.mm(hidden_CD, upcast.t(), out=out_CV[:, start : start + rows.shape[0]])


def hidden_gradient(tile_CV: Tensor, weight_VD: Tensor) -> Tensor:
    """Compute `tile @ weight` over this rank's vocabulary, accumulating in fp32."""
    if is_half_precision(weight_VD) and weight_VD.is_cuda:
        sum_CD = tile_CV.new_zeros(len(tile_CV), weight_VD.shape[1], dtype=torch.float32)
        for ids in aligned_slices(weight_VD):
            torch.addmm(
                sum_CD, tile_CV[:, ids], weight_VD[ids], out_dtype=torch.float32, out=sum_CD
            )
        return sum_CD
    if tile_CV.dtype != weight_VD.dtype:
        total_CD = tile_CV.new_zeros(tile_CV.shape[0], weight_VD.shape[1])
        for start in range(0, weight_VD.shape[0], CPU_BLOCK_ROWS):
            block = slice(start, start + CPU_BLOCK_ROWS)
            total_CD.addmm_(tile_CV[:, block], weight_VD[block].to(tile_CV.dtype))
        return total_CD
    return torch.mm(tile_CV, weight_VD).to(torch.promote_types(tile_CV.dtype, torch.float32))


def add_weight_gradient(gradient_VD: Tensor, tile_CV: Tensor, hidden_CD: Tensor) -> None:
    """Add `tile.T @ hidden` to the fp32 or fp64 accumulator `gradient_VD`."""
    if not is_half_precision(tile_CV):
        gradient_VD.addmm_(tile_CV.t(), hidden_CD.to(tile_CV.dtype))
    elif tile_CV.is_cuda:
        for ids in aligned_slices(gradient_VD):
            sum_ID = gradient_VD[ids]
            torch.addmm(sum_ID, tile_CV[:, ids].t(), hidden_CD, out_dtype=torch.float32, out=sum_ID)
    else:
        for start in range(0, tile_CV.shape[1], CPU_BLOCK_ROWS):
            block = slice(start, start + CPU_BLOCK_ROWS)
            gradient_VD[block] += torch.mm(tile_CV[:, block].t(), hidden_CD)
