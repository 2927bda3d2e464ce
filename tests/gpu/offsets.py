"""Runs the GPU path's kernels beyond the reach of 32-bit offsets, on an emulated GPU."""

import tempfile
from unittest.mock import Mock, patch

import torch
from megatron.core.models.common.embeddings import rope_utils

from megadistill.algorithms.losses.head import Divergence, VocabularyHead
from megadistill.models.megatron.layers import rotary
from tests.emulator import memory
from tests.models.megatron.ranks import nll
from tests.models.megatron.reference import random_samples

ROWS = 3
COLUMNS = 64
STRIDE = 2**30 + COLUMNS
"""It fits in 32 bits, so Triton does not widen it. The last row's offset does not fit."""


def spread(rows):
    """Copy the rows to a device tensor with that stride, in a sparse file."""
    with tempfile.NamedTemporaryFile() as file:
        flat = torch.from_file(file.name, shared=True, size=(ROWS - 1) * STRIDE + COLUMNS)
    memory.place(memory.storage_of(flat), torch.cuda.current_device())
    return flat.as_strided(rows.shape, (STRIDE, 1)).copy_(rows)


def triton_errors():
    """Return the largest difference between each Triton kernel and plain PyTorch."""
    first, second = torch.randn(2, ROWS, COLUMNS, generator=torch.Generator().manual_seed(0)).cuda()
    pairs = _head(first, second) | _swiglu(first, second) | _permutation(first)
    errors = {name: float((one - other).abs().max()) for name, (one, other) in pairs.items()}
    del pairs
    torch.cuda.empty_cache()
    return errors


def _head(student, teacher):
    from megadistill.algorithms.losses.head import triton_rows as backend

    head = VocabularyHead(weight_VD=student.T, vocab_size=COLUMNS)
    logits, tile = spread(student), spread(teacher)
    kl = backend.divergence(Divergence(name="forward_kl"), (logits, spread(teacher)), tile, head)
    gaps = teacher.log_softmax(-1) - student.log_softmax(-1)
    pairs = {
        "KL": (kl, (teacher.softmax(-1) * gaps).sum(-1)),
        "KL gradient": (tile.clone(), student.softmax(-1) - teacher.softmax(-1)),
    }
    backend.soften(logits, tile, head)
    pairs["softmax"] = tile.clone(), student.softmax(-1)
    backend.cap(logits, 1.0, tile)
    return pairs | {"cap": (logits, student.tanh()), "slopes": (tile, 1 - student.tanh() ** 2)}


def _swiglu(inputs, upstream):
    from megatron.core.fusions import fused_swiglu_triton as kernels

    def swiglu(rows):
        gate, up = rows.chunk(2, -1)
        return torch.nn.functional.silu(gate) * up

    upstream = upstream[:, : COLUMNS // 2]
    output, gradient = torch.autograd.functional.vjp(swiglu, inputs, upstream)
    inputs, upstream = spread(inputs), spread(upstream)
    return {
        "wide SwiGLU": (kernels.swiglu_fwd(inputs), output),
        "narrow SwiGLU": (kernels.swiglu_fwd_mr(inputs), output),
        "wide SwiGLU gradient": (kernels.swiglu_bwd(upstream, inputs), gradient),
        "narrow SwiGLU gradient": (kernels.swiglu_bwd_mr(upstream, inputs), gradient),
    }


def _permutation(tokens):
    from transformer_engine.pytorch.triton import permutation

    routing = torch.tensor([[0, 1], [0, 1], [1, 0]], device="cuda")
    by_expert = tokens.roll(1, 0)
    places = permutation.make_row_id_map(routing, ROWS, 2)
    common = (places, None, None, None, ROWS, 2)
    permuted, *_ = permutation.permute_with_mask_map(spread(tokens), *common, ROWS, COLUMNS, None)
    restored, _ = permutation.unpermute_with_mask_map(spread(by_expert), *common, COLUMNS)
    return {"permute": (permuted, by_expert), "unpermute": (restored, tokens)}


def rope_at_its_limit(trainer):
    """Return the fused RoPE's calls and the gradient, with the real limit and just too low a one."""

    def train():
        fused = Mock(wraps=rope_utils.fused_apply_rotary_pos_emb)
        with patch.object(rope_utils, "fused_apply_rotary_pos_emb", fused):
            gradient = trainer.whole_batch.sketch(random_samples((9, 20)), nll, exact=True)
        inputs = [call.args[0] for call in fused.call_args_list]
        return [len(one) * one.stride(0) for one in inputs], gradient

    spans, gradient = train()
    with patch.object(rotary, "FUSED_ROPE_ELEMENTS", max(spans) - 1):
        return (spans, gradient), train()
