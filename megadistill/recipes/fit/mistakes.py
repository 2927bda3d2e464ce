"""Finds the spare rows on which a fitted model does not act like the teacher.

A mean KL hides such rows: a model that answers a question with a class label is wrong in one token.

Shape legend: R rows, N answer tokens, H hidden size, V vocabulary.
"""

from collections.abc import Sequence
from contextlib import closing
from dataclasses import replace
from functools import partial
from pathlib import Path

import torch
from torch import Tensor

from megadistill.models.architectures.families import read_spec
from megadistill.models.architectures.model_spec import ModelSpec
from megadistill.models.architectures.shapes import EMBEDDING, HEAD
from megadistill.models.convert.text_model import TextModelReader
from megadistill.recipes.fit.blockwise import BlockwiseModel
from megadistill.recipes.fit.calibration import Calibration, CalibrationRows
from megadistill.recipes.fit.chunks import Chunk, make_chunks
from megadistill.recipes.fit.estimate import ADDED_SHARE, CHUNK_TOKENS
from megadistill.recipes.fit.ranks import Ranks
from megadistill.recipes.fit.rows import TokenRow, take_tokens
from megadistill.recipes.fit.solver import compute_dtype
from megadistill.recipes.fit.store import Store, Stored, load

WRONG_KL = 0.05
"""The KL(teacher || model) at one token, in nats, above which the model gets a row wrong."""
HEAD_TOKENS = 256


def with_wrong_rows(
    teacher: CalibrationRows, model: Path, calibration: Calibration, ranks: Ranks
) -> tuple[CalibrationRows, int, int]:
    """Check `model` on one round's share of the spare rows, and add the worst of these rows.

    Also returns the number of rows that were checked, and of those that were wrong.
    """
    take = partial(take_tokens, packing=calibration.packing)
    checked = take(iter(teacher.spare), calibration.checked_share * calibration.tokens)
    if not checked:
        return teacher, 0, 0
    divergences = largest_divergences(teacher.path, model, checked, ranks)
    ranked = sorted(zip(divergences, checked, strict=True), reverse=True)
    wrong = [row for divergence, row in ranked if divergence > WRONG_KL]
    added = take(iter(wrong), ADDED_SHARE * calibration.tokens)
    grown = replace(teacher, rows=teacher.rows + added, spare=teacher.spare[len(checked) :])
    return grown, len(checked), len(wrong)


@torch.no_grad()
def largest_divergences(
    teacher: str, model: Path, rows: Sequence[TokenRow], ranks: Ranks
) -> list[float]:
    """Return the largest KL(teacher || model) among the checked answer tokens of each row."""
    readers = [TextModelReader(teacher), TextModelReader(model)]
    spec = read_spec(model)
    chunks = ranks.share(make_chunks(rows, spec, CHUNK_TOKENS[ranks.device.type]))
    largest_R = torch.zeros(len(rows), device=ranks.device)
    with closing(Store.of_rank()) as store:
        final_states = partial(_final_states, spec=spec, device=ranks.device, store=store)
        wanted = final_states(readers[0], [chunk.for_teacher for chunk in chunks])
        found = final_states(readers[1], chunks)
        name = EMBEDDING if spec.tied_embeddings else HEAD
        dtype = compute_dtype(ranks.device)
        heads = [reader.read(name).to(ranks.device, dtype) for reader in readers]
        for chunk, *stored in zip(chunks, wanted, found, strict=True):
            hidden = load(tuple(stored), ranks.device)
            owners = [row for row, indices in chunk.answers.items() for _ in indices]
            owners_N = torch.tensor(owners).to(ranks.device)
            for start in range(0, len(owners_N), HEAD_TOKENS):
                some = slice(start, start + HEAD_TOKENS)
                wanted_NV, found_NV = (
                    _logprobs(hidden_NH[some], head_VH, spec)
                    for hidden_NH, head_VH in zip(hidden, heads, strict=True)
                )
                kl_N = (wanted_NV.exp() * (wanted_NV - found_NV)).sum(-1).nan_to_num(0.0, 0.0)
                largest_R.scatter_reduce_(0, owners_N[some], kl_N, "amax")
    ranks.sum_(largest_R)
    return [float(value) for value in largest_R.tolist()]


def _final_states(
    reader: TextModelReader,
    chunks: Sequence[Chunk],
    spec: ModelSpec,
    device: torch.device,
    store: Store,
) -> list[Stored]:
    """Compute each chunk's `[N, H]` inputs of the LM head, at the tokens that predict answers."""
    model = BlockwiseModel(reader.directory, reader.read, device, compute_dtype(device), store)
    states = model.embed(chunks)
    for index in range(spec.num_layers):
        with model.block(index) as block:
            for state in states:
                block.advance(state)
    parts = []
    with model.final_norm() as norm:
        for chunk, state in zip(chunks, states, strict=True):
            indices = [index for indices in chunk.answers.values() for index in indices]
            parts.append(store.keep(norm(state.hidden.read().flatten(0, 1)[indices].to(device))))
    return parts


def _logprobs(hidden_NH: Tensor, head_VH: Tensor, spec: ModelSpec) -> Tensor:
    logits_NV = spec.logit_scale * (hidden_NH @ head_VH.T).float()
    if spec.soft_cap is not None:
        logits_NV = spec.soft_cap * (logits_NV / spec.soft_cap).tanh()
    return logits_NV.log_softmax(-1)
