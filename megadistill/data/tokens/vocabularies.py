"""Compares the tokenizers of a fine-tuned model and its relatives, without transformers.

Fine-tuning tools append tokens, rename reserved ones, and choose another EOS token. None of this
changes what the other IDs mean, so such models still share a vocabulary.
"""

import re
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Self

from megadistill.common.utils.model_files import read_settings
from megadistill.common.utils.tokenizer_location import TOKENIZER
from megadistill.data.tokens.tokenizer_files import (
    chat_templates,
    embedding_rows,
    end_token,
    read_vocabulary,
    stop_ids,
)

_PLACEHOLDER = re.compile(
    r"[<\[](.*[\W_])?"
    r"((reserved|unused|place.?holder|dummy|extra_id)\D*\d+|(special|control|extra)_\d+"
    r"|pad(ding|_?token|_id|\d+)?)\W*[>\]]",
    re.IGNORECASE,
)
"""Matches pad tokens and numbered spare ones, but not words such as `<scratchpad>`."""


@dataclass(frozen=True, kw_only=True)
class Vocabulary:
    """The tokens of one model."""

    directory: Path
    ids: Mapping[str, int]
    """The ID of each token. It is empty if there is no `tokenizer.json`."""

    @classmethod
    def read(cls, directory: Path) -> Self:
        """Read a model's tokenizer, if it has one. Raises `ValueError` like `read_vocabulary`."""
        has_file = (directory / TOKENIZER).exists()
        return cls(directory=directory, ids=read_vocabulary(directory) if has_file else {})

    @cached_property
    def tokens(self) -> dict[int, str]:
        """The token of each ID."""
        return {token_id: token for token, token_id in self.ids.items()}

    @cached_property
    def added(self) -> dict[str, int]:
        """The IDs of the tokens that were added to the trained tokenizer."""
        if not (self.directory / TOKENIZER).exists():
            return read_settings(self.directory / "added_tokens.json")
        entries = read_settings(self.directory / TOKENIZER).get("added_tokens", ())
        return {entry["content"]: entry["id"] for entry in entries}

    @cached_property
    def markers(self) -> set[str]:
        """The added tokens that are the EOS token or appear in a chat template."""
        texts = [end_token(self.directory) or "", *chat_templates(self.directory).values()]
        return {token for token in self.added if any(token in text for text in texts)}

    @cached_property
    def placeholders(self) -> set[str]:
        """The padding and reserved tokens, which have no meaning."""
        return {*filter(_PLACEHOLDER.fullmatch, self.ids or self.added)} - self.markers

    @cached_property
    def meaningful(self) -> set[str]:
        """All known tokens but the placeholders."""
        return (self.ids or self.added).keys() - self.placeholders

    @property
    def used_rows(self) -> int:
        """The number of embedding rows up to the last meaningful token."""
        return 1 + max(map((self.ids or self.added).__getitem__, self.meaningful), default=-1)

    def lacked_by(self, other: Vocabulary) -> list[str]:
        """List the added tokens whose IDs are free or mere placeholders in `other`, by ID."""
        return [
            token
            for token in sorted(self.added, key=self.added.__getitem__)
            if token not in other.ids and other.is_free(self.added[token])
        ]

    def new_tokens(self, other: Vocabulary) -> list[str]:
        """List the meaningful tokens among `lacked_by`. There are none if `other` is unknown."""
        return [t for t in self.lacked_by(other) if t in self.meaningful] if other.ids else []

    def is_free(self, token_id: int) -> bool:
        """Return whether an ID has no token, or a placeholder."""
        return token_id not in self.tokens or self.tokens[token_id] in self.placeholders

    def renamed_in(self, other: Vocabulary) -> set[str]:
        """Return the turn markers that `other` has under another name, as after Unsloth's edits."""
        return {
            token
            for token in self.markers - other.ids.keys()
            if other.tokens.get(self.added[token]) in other.markers - self.ids.keys()
        }

    def dispensable(self, other: Vocabulary, *, markers: bool = True) -> set[str]:
        """Return the added tokens that a model which scores this one's responses may lack.

        Turn markers count only with `markers`, and only if `other` has room for them.
        """
        tokens = (self.added.keys() - self.markers) | self.placeholders | self.renamed_in(other)
        return tokens | {*self.lacked_by(other)} if markers else tokens

    def conflicts(self, other: Vocabulary) -> list[int]:
        """List the IDs that mean one thing here and another in `other`."""
        differing = [n for n, token in self.tokens.items() if other.tokens.get(n, token) != token]
        renamed = self.renamed_in(other) if differing else set()
        return sorted(
            n
            for n in differing
            if not (self.is_free(n) or other.is_free(n) or self.tokens[n] in renamed)
        )


def can_stop_at(directory: Path, token: str, token_id: int | None) -> bool:
    """Return whether a model can teach one whose EOS token is `token`, when its own is another.

    It cannot if it has no chat template, or if its template uses `token` but not to end a turn.
    """
    if token_id in stop_ids(directory):
        return True
    templates = chat_templates(directory).values()
    return bool(templates) and not any(token in template for template in templates)


def missing_stop_ids(directory: Path, stops: Collection[int]) -> set[int]:
    """Return the IDs with which a model ends its turns, unless one of them is among `stops`.

    A model that learns from this one must stop at them too.
    """
    own = stop_ids(directory)
    if own <= {*stops}:
        return set()
    templates = chat_templates(directory).values()
    if not templates:
        return set()
    added = Vocabulary.read(directory).added
    stopping = {token: token_id for token, token_id in added.items() if token_id in own}
    ends = {n for token, n in stopping.items() if any(token in text for text in templates)}
    ends = ends or {n for token, n in stopping.items() if token == end_token(directory)}
    return ends if ends.isdisjoint(stops) else set()


def learned_stop_ids(directory: Path, models: Iterable[Path]) -> set[int]:
    """Return the `missing_stop_ids` of `models` that the model in `directory` can write."""
    stops = stop_ids(directory)
    rows = embedding_rows(directory)
    return {n for model in models for n in missing_stop_ids(model, stops) if n < rows}


def describe_tokens(tokens: list[str]) -> str:
    """Name a few of these tokens, for a message."""
    names = ", ".join(map(repr, tokens[:3]))
    return names if len(tokens) <= 3 else f"{names} and {len(tokens) - 3} more"


def describe_added_tokens(specialist: Vocabulary, base: Vocabulary) -> str | None:
    """Say what becomes of the tokens that only the specialist has, if there are any."""
    if not (tokens := specialist.new_tokens(base)):
        return None
    note = (
        f"The specialist has tokens that the base model lacks: {describe_tokens(tokens)}. The "
        "result has them too, starting from the specialist's embeddings."
    )
    if specialist.markers.isdisjoint(tokens):
        return note
    return (
        f"{note} Its chat template uses some, so in a fit the base model reads prompts with "
        "markers that it never learned. Distillation gives it its own template, and may recover "
        "more."
    )
