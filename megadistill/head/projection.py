"""The matrix products of the head: logits of one chunk, and the two gradients from a tile.

Statistics must come from logits that were never rounded to bf16 (that costs 2e-3 in a log-prob).
A GPU multiplies bf16 into fp32 directly. A CPU has no such product, so W is upcast block by block
and multiplied as fp32; oneDNN is then allowed to round its *inputs* to bf16, which is exact here
because they were bf16, and which uses the CPU's bf16 units where it has them. A CPU without such units
multiplies fp32 tiles in the gradients, too.
"""

from collections.abc import Iterator
from contextlib import contextmanager, nullcontext

import torch
from torch import Tensor

from megadistill.support.processor import multiplies_bf16

# Rows of W upcast or multiplied at a time: a block of 2048 rows stays in the CPU's cache.
CPU_BLOCK_ROWS = 2048
# Elements of a tile worked on between two reads of memory: 4 MB of fp32, and few GPU launches.
CPU_BLOCK_ELEMENTS = 2**20
GPU_BLOCK_ELEMENTS = 2**26
ROW_MULTIPLE = 64


@contextmanager
def _bf16_inputs_are_exact() -> Iterator[None]:
    matmul = torch.backends.mkldnn.matmul  # type: ignore[attr-defined]  # set up by torch at import
    before = matmul.fp32_precision
    matmul.fp32_precision = "bf16"
    try:
        yield
    finally:
        matmul.fp32_precision = before


def is_narrow(weight_VD: Tensor) -> bool:
    """Whether tiles must be cast down to the weight's type before the gradient products."""
    return weight_VD.dtype in (torch.bfloat16, torch.float16)


def tile_dtype(weight_VD: Tensor) -> torch.dtype:
    """The type of the tiles that the gradient products read: the weight's, where that is quick."""
    slow = weight_VD.dtype == torch.bfloat16 and not weight_VD.is_cuda and not multiplies_bf16()
    return torch.float32 if slow else weight_VD.dtype


def row_blocks(tile_CV: Tensor, *, least_columns: int = 1) -> list[slice]:
    """Split a tile's rows so that a few element-wise passes over a block stay in cache.

    Ranks that exchange something in each block name columns that all of them have at most.
    """
    elements = GPU_BLOCK_ELEMENTS if tile_CV.is_cuda else CPU_BLOCK_ELEMENTS
    num_rows, num_columns = tile_CV.shape
    size = max(1, elements // max(num_columns, least_columns))
    return [slice(s, min(s + size, num_rows)) for s in range(0, num_rows, size)]


def logits_buffer(hidden_TD: Tensor, num_rows: int, num_ids: int, dtype: torch.dtype) -> Tensor:
    """Memory for a chunk of logits. Its rows begin at multiples of 256 bytes, whatever the vocabulary:
    Hopper's tensor cores are fed (TMA) from strides that 16 bytes divide."""
    width = -(-num_ids // ROW_MULTIPLE) * ROW_MULTIPLE
    return hidden_TD.new_empty(num_rows, width, dtype=dtype)[:, :num_ids]


def quick_parts(weight_VD: Tensor) -> list[slice]:
    """As many ids as 8 divides, and the last few: cuBLAS' quick kernels want sizes of 16 bytes."""
    num_ids = weight_VD.shape[0]
    most = num_ids - num_ids % 8
    return [ids for ids in (slice(most), slice(most, num_ids)) if ids.stop > (ids.start or 0)]


def project(hidden_CD: Tensor, weight_VD: Tensor, temperature: float, out_CV: Tensor) -> Tensor:
    """Write `hidden @ weight.T / temperature` to `out_CV`, in fp32 (or fp64) throughout."""
    if is_narrow(weight_VD) and weight_VD.is_cuda:
        for ids in quick_parts(weight_VD):
            out_CI, own_DI = out_CV[:, ids], weight_VD[ids].t()
            scale, fp32 = 1.0 / temperature, torch.float32
            # With beta 0 nothing is read of what the buffer held.
            torch.addmm(out_CI, hidden_CD, own_DI, fp32, beta=0.0, alpha=scale, out=out_CI)
        return out_CV
    if not is_narrow(weight_VD):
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
    """`tile @ weight`, the sum over this rank's vocabulary, accumulated in fp32."""
    if is_narrow(weight_VD) and weight_VD.is_cuda:
        found_CD = tile_CV.new_zeros(len(tile_CV), weight_VD.shape[1], dtype=torch.float32)
        for ids in quick_parts(weight_VD):
            part_CI, own_ID = tile_CV[:, ids], weight_VD[ids]
            torch.addmm(found_CD, part_CI, own_ID, out_dtype=torch.float32, out=found_CD)
        return found_CD
    if tile_CV.dtype != weight_VD.dtype:
        total_CD = tile_CV.new_zeros(tile_CV.shape[0], weight_VD.shape[1])
        for start in range(0, weight_VD.shape[0], CPU_BLOCK_ROWS):
            block = slice(start, start + CPU_BLOCK_ROWS)
            total_CD.addmm_(tile_CV[:, block], weight_VD[block].to(tile_CV.dtype))
        return total_CD
    return torch.mm(tile_CV, weight_VD).to(torch.promote_types(tile_CV.dtype, torch.float32))


def add_weight_gradient(gradient_VD: Tensor, tile_CV: Tensor, hidden_CD: Tensor) -> None:
    """Add `tile.T @ hidden` to the wide accumulator `gradient_VD`."""
    if not is_narrow(tile_CV):
        gradient_VD.addmm_(tile_CV.t(), hidden_CD.to(tile_CV.dtype))
    elif tile_CV.is_cuda:
        for ids in quick_parts(gradient_VD):
            sum_ID = gradient_VD[ids]
            torch.addmm(sum_ID, tile_CV[:, ids].t(), hidden_CD, out_dtype=torch.float32, out=sum_ID)
    else:
        for start in range(0, tile_CV.shape[1], CPU_BLOCK_ROWS):
            block = slice(start, start + CPU_BLOCK_ROWS)
            gradient_VD[block] += torch.mm(tile_CV[:, block].t(), hidden_CD)
