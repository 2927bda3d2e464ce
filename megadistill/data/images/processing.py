"""Turns an image into a model's tokens and pixels, with transformers' processor for that model."""

import json
import logging
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from functools import lru_cache
from pathlib import Path
from typing import Any

from megadistill.common.utils.model_files import read_settings
from megadistill.common.utils.own_process import importing_transformers
from megadistill.config.inference import ServedConfig
from megadistill.data.images.families import Options, image_family
from megadistill.data.images.store import load_image
from megadistill.data.images.token_ids import MIN_TOKENS
from megadistill.data.tokens.tokenizer_files import IMAGE_LIMIT_FILE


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

        # A limit must give an export the same tokens as the model that it was trained from.
        original = read_settings(model / IMAGE_LIMIT_FILE).get("original_options", {})
        with quiet_transformers():  # It warns of the pad token in SmolVLM's default config.
            self._processor = AutoProcessor.from_pretrained(model, **original)  # type: ignore[no-untyped-call]
            config = AutoConfig.from_pretrained(model)
        self._max_tokens = max_tokens
        self.options: Options = original | self.family.options(self._processor, max_tokens)
        self.placeholder: str = self._processor.image_token
        """The token that the chat template writes for an image."""
        self.token_id: int = config.image_token_id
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
                f"an image of {width}x{height} pixels takes {count} tokens, which does not fit "
                f"the limit of {self._max_tokens}. Raise max_image_tokens"
            )
        return text, count

    def pixels(self, digest: str) -> Mapping[str, Any]:
        """Return the tower's inputs for a stored image, as tensors by argument name."""
        image = load_image(digest)
        inputs = self._processor.image_processor([[image]], return_tensors="pt", **self.options)
        return {name: inputs[name] for name in inputs if name.startswith(("pixel_", "image_"))}

    def save_options(self, export: Path) -> None:
        """Make these options the defaults of the processor that was copied to `export`."""
        defaults = self._processor.image_processor.to_dict()
        original = {name: defaults.get(name) for name in self.options}
        files = {
            IMAGE_LIMIT_FILE: {"max_image_tokens": self._max_tokens, "original_options": original}
        }
        for name in ("preprocessor_config.json", "processor_config.json"):
            settings = read_settings(export / name)
            if images := settings if name.startswith("pre") else settings.get("image_processor"):
                for key in ("min_pixels", "max_pixels"):  # These would override Qwen's `size`.
                    images.pop(key, None)
                images.update(self.options)
                files[name] = settings
        for name, settings in files.items():
            (export / name).write_text(json.dumps(settings, indent=2) + "\n", encoding="utf-8")


@lru_cache(maxsize=8)
def image_processor(model: Path, max_tokens: int) -> ImageProcessor:
    """Return a model's `ImageProcessor`, which is loaded only once."""
    return ImageProcessor(model, max_tokens)


def served_image_limit(config: ServedConfig, model: Path) -> int:
    """Return the tokens per image of a served model: its own setting, or else its training's."""
    is_default = config.max_image_tokens == ServedConfig.model_fields["max_image_tokens"].default
    trained: int | None = read_settings(model / IMAGE_LIMIT_FILE).get("max_image_tokens")
    return trained if is_default and trained else config.max_image_tokens
