"""Turns an image into a model's tokens and pixels, with transformers' processor for that model."""

import logging
import math
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path
from typing import Any

import numpy as np

from megadistill.common.utils.model_files import read_settings
from megadistill.common.utils.own_process import importing_transformers
from megadistill.data.images.store import load_image
from megadistill.data.images.token_ids import MIN_TOKENS

Processor = Any  # transformers' processors have no common interface with types.
Options = dict[str, Any]


@dataclass(frozen=True, slots=True, kw_only=True)
class ImageFamily:
    """What differs between the families whose images are supported."""

    options: Callable[[Processor, int], Options]
    """The image processor's options that keep an image within this many tokens."""
    layout: Callable[[Processor, int, int, Options], Mapping[str, Any]]
    """What the image processor would report for an image of this height and width."""
    is_bidirectional: bool = False
    """Whether an image's tokens also attend to its later ones."""


def _qwen_options(processor: Processor, max_tokens: int) -> Options:
    images = processor.image_processor
    allowed = max_tokens * (images.patch_size * images.merge_size) ** 2
    fewest = min(images.size["shortest_edge"], allowed // 4)  # Upscaling rounds up.
    most = min(images.size["longest_edge"], allowed)
    return {"size": {"shortest_edge": fewest, "longest_edge": most}}  # Both count pixels.


def _qwen_layout(processor: Processor, height: int, width: int, options: Options) -> Options:
    size = options["size"]
    pixels = {"min_pixels": size["shortest_edge"], "max_pixels": size["longest_edge"]}
    patches = processor.image_processor.get_number_of_image_patches(height, width, pixels)
    return {"image_grid_thw": np.array([[patches]])}


def _smolvlm_options(processor: Processor, max_tokens: int) -> Options:
    images = processor.image_processor
    # An image is split into a square of tiles at most, and one more tile shows all of it.
    tiles = math.isqrt(max(max_tokens // processor.image_seq_len - 1, 0))
    edge = min(images.size["longest_edge"], tiles * images.max_image_size["longest_edge"])
    return {"size": {"longest_edge": edge}} if tiles > 1 else {"do_image_splitting": False}


def _smolvlm_layout(processor: Processor, height: int, width: int, options: Options) -> Options:
    _, rows, columns = processor.image_processor.get_number_of_image_patches(height, width, options)
    return {"rows": [[rows]], "cols": [[columns]]}


_QWEN = ImageFamily(options=_qwen_options, layout=_qwen_layout)
IMAGE_FAMILIES: Mapping[str, ImageFamily] = {
    "gemma3": ImageFamily(
        options=lambda *_: {"do_pan_and_scan": False},
        layout=lambda *_: {"num_crops": [0]},
        is_bidirectional=True,
    ),
    "idefics3": ImageFamily(options=_smolvlm_options, layout=_smolvlm_layout),
    "qwen3_5": _QWEN,
    "qwen3_5_moe": _QWEN,
}
"""The families that read images, by `model_type`."""


def image_family(model: Path) -> ImageFamily:
    """Return a model's family. Raises `ValueError` unless it reads images and has a processor."""
    name = read_settings(model / "config.json").get("model_type")
    if name not in IMAGE_FAMILIES:
        raise ValueError(
            f"{model} is a {name} model, but images are supported only for Qwen3.5, SmolVLM, and "
            "Gemma 3 and MedGemma with their vision tower"
        )
    has_settings = "image_processor" in read_settings(model / "processor_config.json")
    if not (has_settings or (model / "preprocessor_config.json").is_file()):
        raise ValueError(
            f"{model} has no image processor. Copy preprocessor_config.json and any "
            "processor_config.json from the model that it was trained from"
        )
    return IMAGE_FAMILIES[name]


@contextmanager
def quiet_transformers() -> Iterator[None]:
    """Hide transformers' warnings in the block."""
    logger = logging.getLogger("transformers")
    level = logger.level
    logger.setLevel(logging.ERROR)
    try:
        yield
    finally:
        logger.setLevel(level)


class ImageProcessor:
    """A model's processor, with a limit on the tokens per image."""

    def __init__(self, model: Path, max_tokens: int) -> None:
        """Raise `ValueError` if the model cannot read images."""
        self.family = image_family(model)
        with importing_transformers():
            from transformers import AutoConfig, AutoProcessor  # noqa: PLC0415 - slow to import

        with quiet_transformers():  # It warns of the pad token in SmolVLM's default config.
            self._processor = AutoProcessor.from_pretrained(model)  # type: ignore[no-untyped-call]
            self.config = AutoConfig.from_pretrained(model)
        self._max_tokens = max_tokens
        self.options = self.family.options(self._processor, max_tokens)
        self.settings: str = self._processor.image_processor.to_json_string()
        self.placeholder: str = self._processor.image_token
        """The token that the chat template writes for an image."""
        self.token_id: int = self.config.image_token_id
        """The token whose embeddings the tower's outputs replace."""

    def expansion(self, height: int, width: int) -> tuple[str, int]:
        """Return the text that replaces an image's placeholder, and its number of image tokens.

        Raises `ValueError` if the model cannot show such an image within the limit.
        """
        layout = self.family.layout(self._processor, height, width, self.options)
        text: str = self._processor.replace_image_token(layout, 0)
        count = text.count(self._processor.tokenizer.convert_ids_to_tokens(self.token_id))
        if not MIN_TOKENS <= count <= self._max_tokens:
            raise ValueError(
                f"an image of {width}x{height} pixels takes {count} tokens, expected "
                f"{MIN_TOKENS} to {self._max_tokens}. Raise max_image_tokens"
            )
        return text, count

    def pixels(self, digest: str) -> Mapping[str, Any]:
        """Return the tower's inputs for a stored image, as tensors by argument name."""
        image = load_image(digest)
        inputs = self._processor.image_processor([[image]], return_tensors="pt", **self.options)
        return {name: inputs[name] for name in inputs if name.startswith(("pixel_", "image_"))}


@lru_cache(maxsize=8)
def image_processor(model: Path, max_tokens: int) -> ImageProcessor:
    """Return a model's `ImageProcessor`, which is loaded only once."""
    return ImageProcessor(model, max_tokens)
