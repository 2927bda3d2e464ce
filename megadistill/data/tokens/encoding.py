"""Tokenizes rendered chats in batches, and the text that they share only once.

A tokenizer first splits its input at added tokens and then handles each piece on its own. The
renderings of a conversation's successive turns therefore consist mostly of the same segments.
"""

from collections.abc import Sequence
from functools import cached_property
from itertools import pairwise
from typing import TYPE_CHECKING

import numpy as np

from megadistill.data.tokens.controls import NONCE
from megadistill.data.tokens.images import with_image_ids, without_labels
from megadistill.types import Int32Array

if TYPE_CHECKING:
    from megadistill.data.tokens.template import ChatTemplate


class Encoder:
    """Collects texts, and tokenizes all that are waiting when the IDs of one are needed."""

    def __init__(self, template: ChatTemplate) -> None:
        self._template = template
        self._ids: dict[str, Int32Array] = {}
        self._waiting: dict[str, None] = {}

    def submit(self, text: str) -> Encoding:
        """Queue a rendered chat, whose control tokens in users' text have been escaped."""
        starts = [match.start() for match in self._template.segment_start.finditer(text, 1)]
        segments = [text[start:end] for start, end in pairwise([0, *starts, len(text)])]
        for segment in segments:
            if segment not in self._ids:
                self._waiting[segment] = None
        return Encoding(self, segments)

    def flush(self) -> None:
        """Tokenize the waiting segments, on all cores if the tokenizer can."""
        segments = [segment for segment in self._waiting if NONCE not in segment]
        self._waiting.clear()
        for segment, ids in zip(segments, self._tokenize(segments), strict=True):
            self._ids[segment] = np.array(ids, dtype=np.int32)

    def ids_of(self, segment: str) -> Int32Array:
        """Return the token IDs of a submitted segment. Raises `UnreadableTextError`."""
        if self._waiting:
            self.flush()
        if segment not in self._ids:  # It has placeholders, and an error concerns only its chat.
            ids = self._template.controls.encode_escaped(without_labels(segment))
            self._ids[segment] = with_image_ids(np.array(ids, dtype=np.int32), segment)
        return self._ids[segment]

    def _tokenize(self, segments: list[str]) -> list[list[int]]:
        tokenizer = self._template.tokenizer
        if not tokenizer.is_fast:
            return [tokenizer.encode(segment, add_special_tokens=False) for segment in segments]
        # transformers sets these on each of its calls, but always computes offsets, which is slow.
        backend = tokenizer.backend_tokenizer
        backend.no_truncation()
        backend.no_padding()
        backend.encode_special_tokens = False
        return [row.ids for row in backend.encode_batch_fast(segments, add_special_tokens=False)]


class Encoding:
    """The token IDs of a submitted text."""

    def __init__(self, encoder: Encoder, segments: Sequence[str]) -> None:
        self._encoder = encoder
        self._segments = segments

    @cached_property
    def ids(self) -> Int32Array:
        """The IDs. Raises `UnreadableTextError`."""
        return np.concatenate([self._encoder.ids_of(segment) for segment in self._segments])


def num_common(first: Int32Array, second: Int32Array) -> int:
    """Count the leading tokens that two sequences have in common."""
    length = min(len(first), len(second))
    differing = np.flatnonzero(first[:length] != second[:length])
    return int(differing[0]) if len(differing) else length
