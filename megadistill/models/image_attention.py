"""Attention in both directions within an image, as Gemma 3 has it, on top of a causal kernel.

Shape legend: T queries, A keys, H query heads, G key/value heads, D head size.
"""

from collections.abc import Sequence
from typing import NamedTuple

import torch
from torch import Tensor
from torch.nn import functional


class ImageBlock(NamedTuple):
    """The place of one image in a batch of packed sequences."""

    queries: slice
    """The image's own tokens."""
    keys: slice
    """The tokens of its sequence, up to the image's last."""


def attend_within_images(  # noqa: PLR0913 - those of any attention
    attended_THD: Tensor,
    query_THD: Tensor,
    key_AGD: Tensor,
    value_AGD: Tensor,
    blocks: Sequence[ImageBlock],
    *,
    scale: float | None,
    window: int | None,
) -> Tensor:
    """Compute the images' rows of causal attention's output again, with all of each image."""
    result_THD = attended_THD.clone()
    copies = query_THD.size(1) // key_AGD.size(1)
    for queries, keys in blocks:
        count = queries.stop - queries.start
        first = keys.start if window is None else max(keys.start, keys.stop - count - window + 1)
        positions = torch.arange(first, keys.stop, device=query_THD.device)
        visible = None if window is None else positions > positions[-count:, None] - window
        key, value = (
            x[first : keys.stop].repeat_interleave(copies, 1) for x in (key_AGD, value_AGD)
        )
        q, k, v = (x.transpose(0, 1)[None].float() for x in (query_THD[queries], key, value))
        output = functional.scaled_dot_product_attention(q, k, v, attn_mask=visible, scale=scale)
        result_THD[queries] = output[0].transpose(0, 1).to(result_THD.dtype)
    return result_THD
