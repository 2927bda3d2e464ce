"""Renders and tokenizes the images of a chat, as a model's processor does for a whole text."""

import re
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from megadistill.config.rows import Message
from megadistill.data.images.processing import image_processor
from megadistill.data.images.store import images_in, split_at_images
from megadistill.data.images.token_ids import image_ids
from megadistill.data.tokens.controls import NONCE, UnreadableTextError
from megadistill.types import Int32Array

_LABEL = re.compile(rf"%{NONCE}:(\w+):(\d+):(\d+)%")
"""Precedes an image in a rendered chat, with its hash, its token's ID and that token's count."""


def render_with_images(
    render: Callable[[list[dict[str, Any]]], str],
    turns: Sequence[Message],
    model: Path,
    max_tokens: int | None,
) -> str:
    """Render a chat that has images, and expand them. Raises `UnreadableTextError`."""
    if max_tokens is None:
        raise UnreadableTextError(
            "it has an image. If the model reads images, set data.max_image_tokens. If the text "
            "does not refer to them, `images: []` in the source leaves out their field."
        )
    images = images_in(turns)
    try:
        processor = image_processor(model, max_tokens)
        expansions = [processor.expansion(int(one[3]), int(one[2])) for one in images]
    except ValueError as error:
        raise UnreadableTextError(f"{error}.") from None
    text, *later = render(list(map(_with_parts, turns))).split(processor.placeholder)
    if len(later) != len(images):
        raise UnreadableTextError(
            f"it has {len(images)} image(s), but the chat template writes "
            f"{processor.placeholder} {len(later)} time(s)"
        )
    for marker, (expansion, count), rest in zip(images, expansions, later, strict=True):
        text += f"%{NONCE}:{marker[1]}:{processor.token_id}:{count}%{expansion}{rest}"
    return text


def _with_parts(turn: Message) -> dict[str, Any]:
    if not images_in([turn]):
        return dict(turn)
    parts = [
        {"type": "text", "text": part} if isinstance(part, str) else {"type": "image"}
        for part in split_at_images(turn["content"])
    ]
    return {**turn, "content": parts}


def without_labels(text: str) -> str:
    """Return a rendered chat as the model's processor would write it."""
    return _LABEL.sub("", text)


def with_image_ids(token_ids: Int32Array, text: str) -> Int32Array:
    """Give the image tokens of a rendered and tokenized `text` the IDs of their images."""
    if not (labels := _LABEL.findall(text)):
        return token_ids
    codes = np.concatenate([image_ids(digest, int(count)) for digest, _, count in labels])
    is_image = token_ids == int(labels[0][1])
    if is_image.sum() != len(codes):
        raise UnreadableTextError("its text has the model's image token outside an image")
    token_ids[is_image] = codes
    return token_ids
