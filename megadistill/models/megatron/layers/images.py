"""Puts a frozen vision tower in front of a Megatron model, which a run on text never does.

Prefix sharing keeps or drops an image as a whole, because all of its token IDs follow from its
hash.

Shape legend: A tokens of all packed sequences, T those that remain after shared prefixes are
removed, S tokens of this rank, D hidden size, R rotated channels.
"""

from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import torch
from megatron.core.models.common.language_module.language_module import LanguageModule
from torch import Tensor

from megadistill.data.images.processing import ImageProcessor
from megadistill.data.images.token_ids import find_images
from megadistill.models.image_attention import ImageBlock
from megadistill.models.megatron.layers.sequences import Sequences
from megadistill.models.megatron.tower import Tower, shared_tower
from megadistill.models.megatron.world import World


def add_tower(
    model: LanguageModule, directory: Path, processor: ImageProcessor, world: World
) -> None:
    """Make a model read image tokens. The tower is no submodule, so it is not saved or trained."""
    # Few CPUs multiply bf16 quickly, and a tower is small.
    dtype = model.config.params_dtype if world.device.type == "cuda" else torch.float32
    tower = shared_tower(directory, processor, dtype)
    if world.is_first_stage:
        model.embedding.register_forward_pre_hook(_with_valid_ids, with_kwargs=True)
    model.decoder.register_forward_pre_hook(partial(_read, model, tower, world), with_kwargs=True)


def _with_valid_ids(_embedding: torch.nn.Module, _args: Any, kwargs: dict[str, Any]) -> None:
    kwargs["input_ids"] = kwargs["input_ids"].clamp(min=0)


def _read(
    model: LanguageModule,
    tower: Tower,
    world: World,
    _decoder: torch.nn.Module,
    _args: Any,
    kwargs: dict[str, Any],
) -> None:
    """Give the layers the images' embeddings, positions and attention."""
    sequences: Sequences = kwargs["packed_seq_params"]
    assert sequences.token_ids_T is not None
    token_ids_T = sequences.token_ids_T.cpu()
    if token_ids_T.min() >= 0:
        return
    if world.is_first_stage:
        kwargs["hidden_states"] = _embedded(kwargs["hidden_states"], token_ids_T, tower, world)
    copies = sequences.copies_A
    copies_A = torch.arange(len(token_ids_T)) if copies is None else copies.cpu()
    if tower.has_position_axes:
        by_sequence = torch.split(token_ids_T[copies_A], list(sequences.lengths))
        positions = [tower.positions(ids, find_images(ids.numpy())) for ids in by_sequence]
        positions_T3 = sequences.reduced(torch.cat(positions, 1).T.to(world.device))
        kwargs["rotary_pos_emb"] = _angles(model, positions_T3, max(sequences.lengths), tower)
    if tower.processor.family.is_bidirectional:
        sequences.image_blocks = _blocks(token_ids_T, copies_A, sequences.lengths)


def _embedded(hidden_S1D: Tensor, token_ids_T: Tensor, tower: Tower, world: World) -> Tensor:
    """Replace the embeddings of the image tokens that are on this rank."""
    num_local = len(hidden_S1D)  # Sequence parallelism gives each rank one part.
    start = world.groups.tp.rank() * num_local if num_local < len(token_ids_T) else 0
    hidden_S1D = hidden_S1D.clone()
    for image in find_images(token_ids_T.numpy()):
        rows = torch.from_numpy(image.positions_I) - start
        is_local = (rows >= 0) & (rows < num_local)
        if not is_local.any():
            continue
        embeddings = tower.encode(image.digest, world.device)
        if len(embeddings) != len(rows):
            raise ValueError(
                f"A vision tower returned {len(embeddings)} embeddings for an image of {len(rows)} "
                "tokens. The student and its teachers need towers with the same sizes."
            )
        hidden_S1D[rows[is_local].to(world.device), 0] = embeddings[is_local].to(hidden_S1D)
    return hidden_S1D


def _angles(model: LanguageModule, positions_T3: Tensor, longest: int, tower: Tower) -> Tensor:
    """Return the RoPE angles `[T, 1, 1, R]`, whose frequencies take turns among the three axes."""
    table = model.rotary_pos_emb.get_emb(longest)[:, 0, 0]
    frequencies = np.arange(table.size(1) // 2)
    axes = frequencies % 3
    axes[frequencies >= 3 * np.array(tower.axis_sizes)[axes]] = 0
    axes_R = torch.from_numpy(np.tile(axes, 2)).to(table.device)
    angles_TR: Tensor = table.gather(0, positions_T3[:, axes_R])
    return angles_TR[:, None, None]


def _blocks(token_ids_T: Tensor, copies_A: Tensor, lengths: tuple[int, ...]) -> list[ImageBlock]:
    """Locate each image that is computed, in any one of the sequences that have it."""
    starts = np.cumsum([0, *lengths])
    blocks = {}
    for image in find_images(token_ids_T[copies_A].numpy()):
        first, last = image.positions_I[[0, -1]].tolist()
        start = int(starts[np.searchsorted(starts, first, "right") - 1])
        query = int(copies_A[first])
        blocks[query] = ImageBlock(slice(query, query + last + 1 - first), slice(start, last + 1))
    return list(blocks.values())
