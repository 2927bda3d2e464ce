"""cuBLASLt's matrix multiplications, with its shape and layout rules for FP8 on Hopper.

cuBLAS is column-major, so in PyTorch's terms the result is `op(B) @ op(A)`.
"""

import torch

from tests.emulator.extension.enums import TORCH_DTYPES
from tests.emulator.extension.quantization import is_block_scaled, is_quantized, quantize, values_of
from tests.emulator.kernels import kernel

__all__ = ["generic_gemm", "te_general_grouped_gemm"]


def generic_gemm(
    A, transA, B, transB, D, quantizer, output_dtype, bias, bias_type, gelu, gelu_in, grad,
    workspace, workspace_size, accumulate, use_split_accumulator, comm_overlap=None,
    comm_type=None, extra_output=None, bulk_overlap=False, alpha=1.0, beta=None,
):  # fmt: skip
    if gelu or comm_overlap is not None or beta not in (None, float(accumulate)):
        raise NotImplementedError("The emulator has no GELU epilogue, overlap or free beta.")
    dtype = A.dtype if output_dtype is None else TORCH_DTYPES[int(output_dtype)]
    if D is not None and output_dtype is not None and D.dtype != dtype:
        raise RuntimeError(f"GEMM output has invalid dtype (expected {dtype}, found {D.dtype})")
    A, B = _operands(A, transA, B, transB)
    out, bias_gradient = _gemm(A, transA, B, transB, D, dtype, bias, grad, accumulate, alpha)
    return quantize(out, quantizer), bias_gradient, None, None


def te_general_grouped_gemm(
    A, transa, B, transb, D, D_type, m_splits, bias, bias_type, single_output, pre_gelu_out, grad,
    workspace, workspace_size, accumulate, use_split_accumulator, math_sm_count,
):  # fmt: skip
    outputs = D[0].split(list(m_splits)) if single_output else D
    for left, right, out, own_bias in zip(A, B, outputs, bias, strict=True):
        left, right = _operands(left, transa, right, transb)
        _, gradient = _gemm(
            left, transa, right, transb, out, out.dtype, own_bias, grad, accumulate, 1.0
        )
        if gradient is not None:
            own_bias.copy_(gradient)
    return bias


def _operands(A, transA, B, transB):
    """Return both operands as plain tensors, or raise if cuBLAS would reject them."""
    if is_quantized(A) != is_quantized(B) or is_block_scaled(A) != is_block_scaled(B):
        raise RuntimeError("Inputs A and B to GEMM need to have compatible scaling modes.")
    if not is_quantized(A):
        if A.dtype != B.dtype:
            raise RuntimeError(f"Unable to find a cuBLAS algorithm for {A.dtype} and {B.dtype}.")
        return A, B
    # Hopper multiplies FP8 in the TN layout only, so the other layouts need the transposed copy.
    left, right = values_of(A, rowwise=transA), values_of(B, rowwise=not transB)
    rows, columns = left.shape[:-1].numel(), left.shape[-1]
    outer, inner = (rows, columns) if transA else (columns, rows)
    if inner % 16:
        raise RuntimeError(f"Leading dimension requirement for FP8 GEMM: {inner}. Caller must pad.")
    if is_block_scaled(A):
        other = right.shape[-1] if transB else right.shape[:-1].numel()
        if outer % 8 or (other % 8 and not B._is_2D_scaled):
            raise RuntimeError("Outer dimension requirement for block scaling. Caller must pad.")
    return left, right


@kernel
def _gemm(A, transA, B, transB, D, dtype, bias, grad, accumulate, alpha):
    left, right = B.float().flatten(0, -2), A.float().flatten(0, -2)
    result = alpha * torch.mm(left.t() if transB else left, right.t() if transA else right)
    if not transB:
        result = result.view(*B.shape[:-1], result.shape[-1])
    bias_gradient = None
    if bias is not None and bias.numel():
        if grad:
            bias_gradient = left.sum(0).to(bias.dtype)
        else:
            result += bias
    if D is None:
        return result.to(dtype), bias_gradient
    return D.copy_(result.view(D.shape) + D if accumulate else result.view(D.shape)), bias_gradient
