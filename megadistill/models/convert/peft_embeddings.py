"""A `peft` adapter's changes to the embedding and the LM head, which may be resized or tied.

After a resize, peft saves both in full, under keys that depend on the wrapper around each.

Shape legend: V vocabulary, H hidden size, S trained tokens.
"""

from collections.abc import Mapping

import torch
from torch import Tensor

from megadistill.models.convert.peft_checks import (
    BASE_LAYER,
    TOKEN_ROWS,
    WHOLE,
    Settings,
    is_saved,
    trained_tokens,
)

Parts = Mapping[str, Tensor]
"""An adapter's tensors for one parameter, by the part that they hold."""


def resized(weight_VH: Tensor, rows: int) -> Tensor:
    """Drop rows at the end, or append the mean row, as `resize_token_embeddings` does."""
    if rows <= len(weight_VH):
        return weight_VH[:rows]
    mean_1H = weight_VH.mean(0, keepdim=True, dtype=torch.float32).to(weight_VH.dtype)
    return torch.cat([weight_VH, mean_1H.expand(rows - len(weight_VH), *weight_VH.shape[1:])])


def tied_parts(
    settings: Settings, names: tuple[str, str], parts: tuple[Parts, Parts], base_VH: Tensor
) -> tuple[Parts, Parts]:
    """Complete the parts of a tied embedding and LM head with those that they share.

    They share the base weight, and trained tokens unless the head has its own. Any other change to
    one of them leaves the other as it is. Where `ensure_weight_tying` takes effect, peft saves the
    change for both.
    """
    shared: dict[str, Tensor] = {}
    for name, own in zip(names, parts, strict=True):
        if BASE_LAYER in own:
            shared.setdefault(BASE_LAYER, own[BASE_LAYER])
        elif WHOLE in own and not is_saved(settings, name):
            shared.setdefault(BASE_LAYER, own[WHOLE])
    if shared and torch.equal(shared[BASE_LAYER], base_VH.to(shared[BASE_LAYER].dtype)):
        shared.clear()  # It was only cast for training, so the other half keeps its dtype.
    embedding, head = ({**shared, **own} for own in parts)
    if TOKEN_ROWS in embedding and not is_saved(settings, names[1]):
        head.setdefault(TOKEN_ROWS, embedding[TOKEN_ROWS])
    return embedding, head


def with_trained_tokens(
    weight_VH: Tensor, rows_SH: Tensor, settings: Settings, name: str
) -> Tensor:
    """Replace the rows that `trainable_token_indices` names. peft stores values, not deltas."""
    indices_S = torch.tensor(trained_tokens(settings, name, is_tied=True))
    if (last := int(indices_S.max())) >= len(weight_VH):
        raise ValueError(
            f"trainable_token_indices: found {last}, but the adapter's {name} has only "
            f"{len(weight_VH)} rows. Use the adapter_config.json that belongs to its weights."
        )
    return weight_VH.index_copy(0, indices_S, rows_SH.to(weight_VH.dtype))
