"""Converts token IDs, which may stand for images, to the inputs of vLLM's engine."""

from collections.abc import Sequence
from functools import lru_cache
from typing import Any

import numpy as np
import torch
from vllm.multimodal.inputs import MultiModalKwargsItems, PlaceholderRange
from vllm.v1.engine.llm_engine import LLMEngine

from megadistill.data.images.processing import image_processor
from megadistill.data.images.store import load_image
from megadistill.data.images.token_ids import ImageTokens, find_images
from megadistill.inference.backend.vllm_arguments import EngineSettings
from megadistill.types import Int32Array

RECENT_IMAGES = 16
"""The number of processed images to keep, since a prompt's responses are requested together."""


def image_arguments(settings: EngineSettings) -> dict[str, Any]:
    """Return the changes to an engine's arguments with which it reads images, if it should."""
    if settings.max_image_tokens is None:
        return {}
    return {
        "language_model_only": False,
        "skip_tokenizer_init": False,  # The image processor needs it.
        "limit_mm_per_prompt": {"video": 0},
        "mm_processor_kwargs": image_processor(settings.model, settings.max_image_tokens).options,
        "mm_processor_cache_gb": 0,
        "skip_mm_profiling": not settings.gpu,
    }


class EngineInputs:
    """Builds one engine's inputs. vLLM processes the pixels, and never changes the tokens."""

    def __init__(self, engine: LLMEngine, settings: EngineSettings) -> None:
        self._engine = engine
        limit = settings.max_image_tokens
        self._processor = image_processor(settings.model, limit) if limit else None
        self._pixels = lru_cache(RECENT_IMAGES)(self._process)
        if self._processor and self._processor.family.is_bidirectional and not settings.gpu:
            engine.collective_rpc("attend_within_images")

    def of(self, token_ids: Sequence[int] | Int32Array) -> dict[str, Any]:
        """Return the input for a prompt."""
        token_ids_N = np.array(token_ids)
        if not (images := find_images(token_ids_N)):
            return {"type": "token", "prompt_token_ids": token_ids_N.tolist()}
        assert self._processor is not None, "this engine was started without its vision tower"
        token_ids_N[token_ids_N < 0] = self._processor.token_id
        return {
            "type": "multimodal",
            "prompt_token_ids": token_ids_N.tolist(),
            "mm_kwargs": MultiModalKwargsItems({"image": [self._pixels(i.digest) for i in images]}),
            "mm_hashes": {"image": [image.digest for image in images]},
            "mm_placeholders": {"image": list(map(_placeholder, images))},
        }

    def load_tower(self, files: Sequence[str]) -> None:
        """Replace the engine's vision tower, if it uses one, with that in a model's files."""
        if self._processor:
            self._engine.collective_rpc("load_tower", args=(files,))
            self._engine.reset_encoder_cache()

    def _process(self, digest: str) -> Any:  # vLLM is not typed.
        assert self._processor is not None
        prompt = {
            "prompt": self._processor.placeholder,
            "multi_modal_data": {"image": [load_image(digest)]},
        }
        (rendered,) = self._engine.renderer.render_cmpl([prompt])
        return rendered["mm_kwargs"]["image"][0]


def _placeholder(image: ImageTokens) -> PlaceholderRange:
    first, last = image.positions_I[[0, -1]].tolist()
    is_embed = torch.from_numpy(np.isin(np.arange(first, last + 1), image.positions_I))
    return PlaceholderRange(first, last + 1 - first, None if is_embed.all() else is_embed)
