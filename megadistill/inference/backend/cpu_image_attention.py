"""Gives Gemma 3's images their attention in both directions, which vLLM's CPU kernel lacks.

It relies on every prompt being computed in one step, without chunked prefill or a prefix cache.
"""

from collections.abc import Callable
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import Tensor

from megadistill.models.image_attention import ImageBlock, attend_within_images


class ImageAttention:
    """Hooks on vLLM's model, which find a step's images and correct their rows in each layer."""

    def __init__(self, model: Any) -> None:  # vLLM's models are not typed.
        self._is_image = np.zeros(0, dtype=bool)
        self._blocks: list[ImageBlock] = []
        self._config = model.config.text_config
        model.embed_input_ids = partial(self._embed, model.embed_input_ids)
        model.register_forward_pre_hook(self._locate, with_kwargs=True)
        for layer in model.language_model.model.layers:
            layer.self_attn.attn.register_forward_hook(partial(self._attend, layer.self_attn))

    def _embed(self, embed: Callable[..., Tensor], input_ids: Tensor, **kwargs: Any) -> Tensor:
        is_image = kwargs.get("is_multimodal")
        self._is_image = np.zeros(0, dtype=bool) if is_image is None else is_image.numpy().copy()
        return embed(input_ids, **kwargs)

    def _locate(self, _model: torch.nn.Module, _args: Any, kwargs: dict[str, Any]) -> None:
        bounds = np.flatnonzero(np.diff(self._is_image, prepend=False, append=False))
        self._blocks = [
            ImageBlock(slice(first, end), slice(first - int(kwargs["positions"][first]), end))
            for first, end in bounds.reshape(-1, 2).tolist()
        ]

    def _attend(self, layer: Any, _core: Any, inputs: tuple[Tensor, ...], output: Tensor) -> Tensor:
        if not self._blocks:
            return output
        attended, query, key, value = (
            torch.unflatten(x, -1, (-1, layer.head_dim)) for x in (output, *inputs)
        )
        window = self._config.sliding_window if layer.is_sliding else None
        return attend_within_images(
            attended, query, key, value, self._blocks, scale=layer.scaling, window=window
        ).flatten(1)
