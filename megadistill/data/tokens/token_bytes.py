"""The bytes that each token of a tokenizer stands for, and tokenization with byte offsets.

`tokenizers` reports offsets in characters, which cannot tell apart the tokens of one character.
"""

import json
import re
from collections.abc import Iterator
from itertools import accumulate
from typing import TYPE_CHECKING, Any

from megadistill.data.tokens.targets import answered_ids
from megadistill.data.tokens.template import template_of
from megadistill.data.tokens.tokenizer import answer_end, generation_ids
from megadistill.types import ChatOptions, Prompt

if TYPE_CHECKING:
    from tokenizers import Tokenizer
    from transformers import PreTrainedTokenizerBase

Piece = tuple[int, int | None]
"""A token's ID and the offset of its first byte, or None if the text does not contain its bytes."""

_BYTE_TOKEN = re.compile(r"<0x([0-9A-F]{2})>")
_INVALID = re.compile("([\udc80-\udcff])")
"""Matches a byte that is not valid UTF-8, as `surrogateescape` decodes it."""


class TokenBytes:
    """A tokenizer's vocabulary as bytes."""

    def __init__(self, tokenizer: PreTrainedTokenizerBase, size: int | None = None) -> None:
        """Read the tokens whose IDs are below `size`, the number of rows of the embedding."""
        if not tokenizer.is_fast:
            raise ValueError("aligning tokens needs a tokenizer.json, which this tokenizer lacks")
        self.ids = {name: i for name, i in tokenizer.get_vocab().items() if not size or i < size}
        """The ID of each token, by its name in the vocabulary."""
        self.size = size or max(self.ids.values()) + 1
        added = {i: token.content for i, token in tokenizer.added_tokens_decoder.items()}
        self.ordinary = {name for name, token_id in self.ids.items() if token_id not in added}
        """The names of the tokens that are not added tokens."""
        controls = template_of(tokenizer).controls.by_id
        self.controls = {i: text for i, text in controls.items() if i < self.size}
        """The text of each control token, by ID. `cut` never produces these."""
        self._backend = _continuing_backend(tokenizer, controls)
        self.pieces = [b""] * self.size
        """The bytes of each token, by ID. A row that only pads the embedding has none."""
        for token_id, piece in _pieces(tokenizer.backend_tokenizer, self.ids, added):
            self.pieces[token_id] = piece
        # SentencePiece has two tokens for each ASCII character, and writes the ordinary one.
        ranked = sorted(self.ids.items(), key=lambda item: not _BYTE_TOKEN.fullmatch(item[0]))
        self.by_piece = {self.pieces[i]: i for _, i in ranked if i not in self.controls}
        """The ID of each token but the control tokens, by its bytes."""
        self.ending = answer_end(tokenizer)
        """The tokens that end an assistant turn."""
        self.lead = b" " if self.pieces[_first_answer_token(tokenizer)].startswith(b" ") else b""
        """The space that the chat template puts before an answer, if any."""

    def cut(self, data: bytes) -> list[Piece]:
        """Tokenize bytes that continue a text. They need not be valid UTF-8."""
        pieces: list[Piece] = []
        offset = 0
        for number, text in enumerate(_INVALID.split(data.decode(errors="surrogateescape"))):
            part = text.encode(errors="surrogateescape")
            if number % 2 == 0:
                pieces += self._cut_text(text, part, offset)
            elif part in self.by_piece:
                pieces.append((self.by_piece[part], offset))
            offset += len(part)
        return pieces

    def _cut_text(self, text: str, data: bytes, offset: int) -> list[Piece]:
        encoding = self._backend.encode(text, add_special_tokens=False)
        ids = encoding.ids
        pieces = [self.pieces[token_id] for token_id in ids]
        if b"".join(pieces) == data:
            return list(zip(ids, accumulate(map(len, pieces), initial=offset), strict=False))
        # A normalizer changed the text, or a token is unknown. Find the way back by characters.
        bounds = list(accumulate((len(character.encode()) for character in text), initial=0))
        located: list[Piece] = []
        cursor = 0
        for token_id, piece, (first, last) in zip(ids, pieces, encoding.offsets, strict=True):
            starts = (cursor, max(cursor, bounds[first]))
            start = next((s for s in starts if data.startswith(piece, s, bounds[last])), None)
            located.append((token_id, None if start is None else offset + start))
            cursor = max(cursor, bounds[last]) if start is None else start + len(piece)
        return located


def _pieces(
    backend: Tokenizer, ids: dict[str, int], added: dict[int, str]
) -> Iterator[tuple[int, bytes]]:
    """Yield each token's ID and the bytes that it adds in the middle of a text."""
    from tokenizers.pre_tokenizers import ByteLevel  # noqa: PLC0415 - only alignment needs it

    is_byte_level = "ByteLevel" in repr(backend.decoder)
    # GPT-2's alphabet keeps the printable bytes, and moves the others to U+0100 and up in order.
    alphabet = sorted(map(ord, ByteLevel.alphabet()))
    moved = sorted(set(range(256)).difference(alphabet))
    to_latin_1 = dict(enumerate(moved, start=256))
    anchor = backend.encode("a", add_special_tokens=False).ids[:1]
    before = len(backend.decode(anchor, skip_special_tokens=False))
    for name, token_id in ids.items():
        if token_id in added and not _BYTE_TOKEN.fullmatch(name):
            yield token_id, added[token_id].encode()
        elif is_byte_level:
            yield token_id, name.translate(to_latin_1).encode("latin-1", errors="replace")
        elif match := _BYTE_TOKEN.fullmatch(name):
            yield token_id, bytes.fromhex(match[1])
        else:  # A decoder treats the first token of a text differently.
            text = backend.decode([*anchor, token_id], skip_special_tokens=False)
            yield token_id, text[before:].encode()


def _continuing_backend(tokenizer: PreTrainedTokenizerBase, controls: dict[int, str]) -> Tokenizer:
    """Copy a tokenizer so that it adds no start token or space, and reads controls as text."""
    from tokenizers import Tokenizer  # noqa: PLC0415 - only alignment needs it

    description = json.loads(tokenizer.backend_tokenizer.to_str())
    for token in description["added_tokens"]:
        token["special"] = token["id"] in controls
    for part in ("normalizer", "pre_tokenizer"):
        _remove_prefix(description[part])
    description |= {"post_processor": None, "truncation": None, "padding": None}
    backend = Tokenizer.from_str(json.dumps(description))
    backend.encode_special_tokens = True
    return backend


def _remove_prefix(part: dict[str, Any] | None) -> None:
    """Turn off the space that a part of tokenizer.json puts before every text."""
    if part is None:
        return
    for key, off in (("prepend", ""), ("prepend_scheme", "never"), ("add_prefix_space", False)):
        if key in part:
            part[key] = off
    for child in (*part.get("normalizers", ()), *part.get("pretokenizers", ())):
        _remove_prefix(child)


def _first_answer_token(tokenizer: PreTrainedTokenizerBase) -> int:
    messages = ({"role": "user", "content": "a"},)
    token_ids = tuple(generation_ids(messages, tokenizer, ChatOptions()))
    prompt = Prompt(id="", pool="", messages=messages, token_ids=token_ids, answer="a")
    return answered_ids(prompt, tokenizer)[1][0]
