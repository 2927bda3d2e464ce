"""The model families that read images, and how each keeps an image within a number of tokens."""

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np

from megadistill.common.utils.model_files import read_settings

EMBEDDING_CACHE_BYTES = 4 << 30
"""The host memory for a tower's latest outputs, which every pass of a step uses again."""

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
SUPPORTED = "only Qwen3.5, SmolVLM, and Gemma 3 and MedGemma with their vision tower read images"


def image_family(model: Path) -> ImageFamily:
    """Return a model's family. Raises `ValueError` unless it reads images and has a processor."""
    name = str(read_settings(model / "config.json").get("model_type"))
    if name not in IMAGE_FAMILIES:
        raise ValueError(f"{model} is a {name} model, and {SUPPORTED}")
    has_settings = "image_processor" in read_settings(model / "processor_config.json")
    if not (has_settings or (model / "preprocessor_config.json").is_file()):
        raise ValueError(
            f"{model} has no image processor. Copy preprocessor_config.json and any "
            "processor_config.json from the model that it was trained from"
        )
    return IMAGE_FAMILIES[name]
