"""cuDNN's fused attention and the fused rotary embedding, for the `thd` and `sbhd` formats.

Shape legend: Q queries, K keys, H query heads, D head size.
"""

import torch

from tests.emulator.extension.enums import (
    DType,
    NVTE_Bias_Type,
    NVTE_Fused_Attn_Backend,
    NVTE_Mask_Type,
    NVTE_QKV_Format,
    NVTE_Softmax_Type,
)
from tests.emulator.kernels import kernel

__all__ = [
    "fused_attn_bwd",
    "fused_attn_fwd",
    "fused_rope_backward",
    "fused_rope_forward",
    "get_fused_attn_backend",
]

THD = NVTE_QKV_Format.NVTE_THD
SBHD = NVTE_QKV_Format.NVTE_SBHD
HOPPER = (9, 0)
F32 = torch.float32


def get_fused_attn_backend(fused_attn_params):
    """Apply those of cuDNN's conditions that megadistill's models can violate."""
    params = fused_attn_params
    is_packed = params.qkv_layout.name.startswith("NVTE_T")
    capability = torch.cuda.get_device_capability()
    max_head_dim = 256 if capability == HOPPER or not params.is_training else 128
    head_dims = (params.head_dim_qk, params.head_dim_v)
    if (
        int(params.qkv_dtype) in (DType.kFloat16, DType.kBFloat16)
        and all(size % 8 == 0 and size <= max_head_dim for size in head_dims)
        and (not is_packed or ("PADDING" in params.attn_mask_type.name and capability >= HOPPER))
    ):
        return NVTE_Fused_Attn_Backend.NVTE_F16_arbitrary_seqlen, ""
    return NVTE_Fused_Attn_Backend.NVTE_No_Backend, "The emulated cuDNN has no such kernel."


@kernel
def fused_attn_fwd(
    max_seqlen_q, max_seqlen_kv, is_training, attn_scale, p_dropout, set_zero, qkv_layout,
    o_format, qkv_scale_inv_format, bias_type, attn_mask_type, softmax_type, window_size,
    bottom_right_diagonal, cu_seqlens_q, cu_seqlens_kv, Q, K, V, fake_dtype, cu_seqlens_q_padded,
    cu_seqlens_kv_padded, page_table_k, page_table_v, s_quantizer, o_quantizer, Bias,
    SoftmaxOffset, rng_gen, rng_elts_per_thread, return_max_logit, cuda_graph,
):  # fmt: skip
    """Return the output, each row's log-sum-exp, and the dropout state."""
    _check_options(p_dropout, bias_type, softmax_type)
    has_sinks = softmax_type == NVTE_Softmax_Type.NVTE_LEARNABLE_SOFTMAX
    if has_sinks and (SoftmaxOffset.dtype, SoftmaxOffset.shape) != (F32, (1, Q.shape[-2], 1, 1)):
        raise RuntimeError(f"SoftmaxOffset must be fp32 [1, h, 1, 1], not {SoftmaxOffset.shape}")
    output = torch.zeros(*Q.shape[:-1], V.shape[-1], dtype=Q.dtype)
    logsumexp = _empty_logsumexp(Q, o_format)
    queries = _sequences(Q, o_format, cu_seqlens_q, max_seqlen_q)
    keys = _sequences(K, o_format, cu_seqlens_kv, max_seqlen_kv)
    for rows, columns in zip(queries, keys, strict=True):
        scores_HQK = _scores(Q[rows], K[columns], attn_scale, attn_mask_type, window_size)
        value_KHD = _expand_heads(V[columns], Q)
        total_HQ = scores_HQK.logsumexp(-1)
        if has_sinks:
            total_HQ = torch.logaddexp(total_HQ, SoftmaxOffset.view(-1, 1))
        weights_HQK = (scores_HQK - total_HQ[..., None]).exp()
        output[rows] = torch.einsum("hqk,khd->qhd", weights_HQK, value_KHD).to(Q.dtype)
        _by_token(logsumexp, o_format)[rows] = total_HQ.t()
    sinks = [SoftmaxOffset] if has_sinks else []
    return [output, logsumexp, torch.zeros(2, dtype=torch.int64), *sinks]


@kernel
def fused_attn_bwd(
    max_seqlen_q, max_seqlen_kv, attn_scale, p_dropout, set_zero, qkv_layout, o_format, do_format,
    dqkv_layout, qkv_scale_inv_format, do_scale_inv_format, bias_type, attn_mask_type,
    softmax_type, window_size, bottom_right_diagonal, deterministic, cu_seqlens_q, cu_seqlens_kv,
    Q, K, V, output, output_gradient, fake_dtype, aux_tensors, cu_seqlens_q_padded,
    cu_seqlens_kv_padded, s_quantizer, dp_quantizer, dqkv_quantizer, cuda_graph,
):  # fmt: skip
    """Use the given output and log-sum-exp, which context parallelism takes from the whole row."""
    _check_options(p_dropout, bias_type, softmax_type)
    dQ, dK, dV = (torch.zeros(tensor.shape, dtype=tensor.dtype) for tensor in (Q, K, V))
    logsumexp = _by_token(aux_tensors[0], o_format)
    has_sinks = softmax_type == NVTE_Softmax_Type.NVTE_LEARNABLE_SOFTMAX
    dsinks = torch.zeros(aux_tensors[-1].shape) if has_sinks else None
    queries = _sequences(Q, o_format, cu_seqlens_q, max_seqlen_q)
    keys = _sequences(K, o_format, cu_seqlens_kv, max_seqlen_kv)
    for rows, columns in zip(queries, keys, strict=True):
        scores_HQK = _scores(Q[rows], K[columns], attn_scale, attn_mask_type, window_size)
        weights_HQK = (scores_HQK - logsumexp[rows].t()[..., None]).exp()
        incoming_QHD = output_gradient.view(output.shape)[rows].float()
        key_KHD, value_KHD = _expand_heads(K[columns], Q), _expand_heads(V[columns], Q)
        mean_HQ1 = (incoming_QHD * output[rows].float()).sum(-1).t()[..., None]
        dweights_HQK = torch.einsum("qhd,khd->hqk", incoming_QHD, value_KHD)
        dscores_HQK = attn_scale * weights_HQK * (dweights_HQK - mean_HQ1)
        dQ[rows] = torch.einsum("hqk,khd->qhd", dscores_HQK, key_KHD).to(Q.dtype)
        dK[columns] = _sum_heads(torch.einsum("hqk,qhd->khd", dscores_HQK, Q[rows].float()), K)
        dV[columns] = _sum_heads(torch.einsum("hqk,qhd->khd", weights_HQK, incoming_QHD), V)
        if has_sinks:
            sink_weights_HQ = (aux_tensors[-1].view(-1, 1) - logsumexp[rows].t()).exp()
            dsinks -= (sink_weights_HQ * mean_HQ1[..., 0]).sum(1).view(dsinks.shape)
    return [dQ, dK, dV, None, dsinks]


def _check_options(p_dropout, bias_type, softmax_type):
    is_off_by_one = softmax_type == NVTE_Softmax_Type.NVTE_OFF_BY_ONE_SOFTMAX
    if p_dropout or bias_type != NVTE_Bias_Type.NVTE_NO_BIAS or is_off_by_one:
        raise NotImplementedError("The emulator's attention has no dropout, bias or fixed sinks.")


def _sequences(tensor, format, cu_seqlens, max_seqlen):
    """Return, for each sequence, the index that selects its `[tokens, heads, size]` part."""
    if cu_seqlens.dtype != torch.int32:
        raise RuntimeError(f"cu_seqlens must be int32, not {cu_seqlens.dtype}")
    if format == SBHD:
        return [(slice(None), batch) for batch in range(tensor.shape[1])]
    if format != THD:
        raise NotImplementedError(f"The emulator's attention has no format {format.name}.")
    bounds = cu_seqlens.tolist()
    if bounds[-1] != len(tensor) or int(cu_seqlens.diff().max()) > max_seqlen:
        raise RuntimeError(f"cu_seqlens {bounds} do not fit {len(tensor)} tokens and {max_seqlen=}")
    return [slice(*bounds[number : number + 2]) for number in range(len(bounds) - 1)]


def _empty_logsumexp(query, format):
    if format == THD:
        return torch.zeros(*query.shape[:2], 1)
    tokens, batch, heads, _ = query.shape
    return torch.zeros(batch, heads, tokens, 1)


def _by_token(logsumexp, format):
    """Return a view of the log-sum-exp with the leading dimensions of the queries."""
    return logsumexp[..., 0] if format == THD else logsumexp[..., 0].permute(2, 0, 1)


def _expand_heads(shared, query):
    return shared.float().repeat_interleave(query.shape[-2] // shared.shape[-2], dim=-2)


def _sum_heads(gradient_KHD, shared):
    return gradient_KHD.unflatten(1, (shared.shape[-2], -1)).sum(2).to(shared.dtype)


def _scores(query_QHD, key, scale, mask_type, window_size):
    scores_HQK = scale * torch.einsum(
        "qhd,khd->hqk", query_QHD.float(), _expand_heads(key, query_QHD)
    )
    if mask_type in (NVTE_Mask_Type.NVTE_NO_MASK, NVTE_Mask_Type.NVTE_PADDING_MASK):
        return scores_HQK
    shift = len(key) - len(query_QHD) if "BOTTOM_RIGHT" in mask_type.name else 0
    distance_QK = torch.arange(len(query_QHD))[:, None] + shift - torch.arange(len(key))
    hidden_QK = distance_QK < 0
    if window_size[0] >= 0:
        hidden_QK |= distance_QK > window_size[0]
    return scores_HQK.masked_fill(hidden_QK, -torch.inf)


@kernel
def fused_rope_forward(
    input, freqs, start_positions, qkv_format, interleaved, cu_seqlens, cp_size, cp_rank
):
    if start_positions is not None or interleaved or cp_size > 1:
        raise NotImplementedError("The emulator only rotates whole sequences, by halves.")
    if freqs.dtype != torch.float32 or freqs.dim() != 4 or freqs.shape[1:3] != (1, 1):
        raise RuntimeError(f"freqs must be fp32 [s, 1, 1, d], not {freqs.dtype} {freqs.shape}")
    lengths = cu_seqlens.diff().tolist() if qkv_format == THD else [len(input)]
    if max(lengths) > len(freqs):
        raise RuntimeError("expected freqs tensor has a longer sequence length than input")
    angles = torch.cat([freqs[:length] for length in lengths])
    if qkv_format == THD:
        angles = angles[:, 0]
    size = freqs.shape[-1]
    rotated = input[..., :size].float()
    first, second = rotated.chunk(2, -1)
    rotated = rotated * angles.cos() + torch.cat([-second, first], -1) * angles.sin()
    return torch.cat([rotated.to(input.dtype), input[..., size:]], -1)


def fused_rope_backward(
    output_grads, freqs, start_positions, qkv_format, interleaved, cu_seqlens, cp_size, cp_rank
):
    return fused_rope_forward(
        output_grads, -freqs, start_positions, qkv_format, interleaved, cu_seqlens, cp_size, cp_rank
    )
