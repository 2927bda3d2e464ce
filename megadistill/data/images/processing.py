"""Turns an image into a model's tokens and pixels, with transformers' processor for that model."""

import logging
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from functools import lru_cache
from pathlib import Path
from typing import Any

from megadistill.common.utils.own_process import importing_transformers
from megadistill.data.images.families import image_family
from megadistill.data.images.store import load_image
from megadistill.data.images.token_ids import MIN_TOKENS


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
            config = AutoConfig.from_pretrained(model)
        self._max_tokens = max_tokens
        self.options = self.family.options(self._processor, max_tokens)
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


@lru_cache(maxsize=8)
def image_processor(model: Path, max_tokens: int) -> ImageProcessor:
    """Return a model's `ImageProcessor`, which is loaded only once."""
    return ImageProcessor(model, max_tokens)
