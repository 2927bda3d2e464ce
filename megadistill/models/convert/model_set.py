"""Reads several models of one architecture as if they all had the same tensors and shapes.

A tied model supplies its embedding as the LM head if another model is untied. In the tensors with
one row per token, a model that lacks a token supplies the row of the models that have it.

Shape legend: V rows, S rows that a model lacks.
"""

from collections.abc import Sequence
from functools import reduce
from pathlib import Path

import torch
from torch import Tensor

from megadistill.common.utils.model_files import read_settings
from megadistill.common.utils.text_config import TIED, resized_settings
from megadistill.common.utils.tokenizer_location import has_tokenizer
from megadistill.data.tokens.tokenizer_files import stop_ids
from megadistill.data.tokens.vocabularies import Vocabulary
from megadistill.models.architectures.shapes import EMBEDDING, HEAD, PER_TOKEN, is_buffer
from megadistill.models.convert.hf_files import SafetensorsWriter
from megadistill.models.convert.text_model import TextModelReader
from megadistill.models.embedding_rows import common_rows


class ModelSet:
    """Models from which one like the first is made."""

    def __init__(self, models: Sequence[str | Path]) -> None:
        """Open the models, given their paths or names as in a config. Raises `ValueError`."""
        self.readers = [TextModelReader(model) for model in models]
        self.vocabularies = [Vocabulary.read(reader.directory) for reader in self.readers]
        first = self.readers[0]
        self._unties = first.is_tied and not all(reader.is_tied for reader in self.readers)
        names = self.stored_names(0)
        self.names = (*names, HEAD) if self._unties else names
        """The plain names of the result's tensors."""
        self.rows: int | None = None
        """The result's vocabulary size, or None if the embeddings have another name."""
        if all(EMBEDDING in reader for reader in self.readers):
            sizes = [reader.shape(EMBEDDING)[0] for reader in self.readers]
            self.rows = common_rows(self.vocabularies, sizes)
            self._has_row_MV = _rows_with_values(self.vocabularies, sizes, self.rows)

    def stored_names(self, model: int) -> tuple[str, ...]:
        """Return the names of a model's tensors, except recomputed buffers that another lacks."""
        return tuple(
            name
            for name in self.readers[model].names
            if not is_buffer(name) or all(name in reader for reader in self.readers)
        )

    def shape(self, model: int, name: str) -> tuple[int, ...] | None:
        """Return the shape of what `read` returns, or None if the model has no such tensor."""
        reader = self.readers[model]
        if name not in reader and not (name == HEAD and reader.is_tied):
            return None
        shape = reader.shape(name)
        return (self.rows, *shape[1:]) if self.rows and self._is_per_token(name) else shape

    def read(self, model: int, name: str) -> Tensor:
        """Read a tensor of the model with this index. It may be a view of a mapped file."""
        own = self.readers[model].read(name)
        if not self._is_per_token(name):
            return own
        lacking_S = (~self._has_row_MV[model]).nonzero()[:, 0]
        if not len(lacking_S):
            return own[: self.rows]
        dtype = reduce(torch.promote_types, (reader.dtype(name) for reader in self.readers))
        filled = own.new_empty((self._has_row_MV.shape[1], *own.shape[1:]), dtype=dtype)
        filled[: len(own)] = own[: self.rows]
        total = torch.zeros_like(filled[lacking_S], dtype=torch.float64)
        has_row_MS = self._has_row_MV[:, lacking_S]
        for reader, has_row_S in zip(self.readers, has_row_MS, strict=True):
            total[has_row_S] += reader.read(name)[lacking_S[has_row_S]].double()
        counts = has_row_MS.sum(0).view(-1, *[1] * (own.dim() - 1))
        filled[lacking_S] = (total / counts).to(dtype)
        return filled

    def fullest_tokenizer(self) -> int:
        """Return the index of the first model whose tokenizer lacks no other's meaningful token."""
        known = [n for n, vocabulary in enumerate(self.vocabularies) if vocabulary.ids]
        if not known or (known[0] > 0 and has_tokenizer(self.readers[0].directory)):
            return 0  # A legacy tokenizer cannot be compared.
        return max(known, key=lambda n: len(self.vocabularies[n].meaningful))

    def write_metadata(self, writer: SafetensorsWriter, tokenizer: int = 0) -> None:
        """Write the first model's config and files, with the tokenizer of the model `tokenizer`.

        The result stops at the end of any model's turns, since it may end them like any of them.
        """
        first = self.readers[0]
        changed: dict[str, object] = {TIED: False} if self._unties else {}
        if self.rows is not None and self.rows != first.shape(EMBEDDING)[0]:
            changed |= resized_settings(read_settings(first.directory / "config.json"), self.rows)
        writer.copy_metadata(first.directory, self.readers[tokenizer].directory, changed)
        writer.add_vocabulary_files(reader.directory for reader in self.readers)
        if tokenizer:
            writer.add_stop_ids(stop_ids(self.readers[tokenizer].directory))
        writer.stop_like([reader.directory for reader in self.readers])

    def _is_per_token(self, name: str) -> bool:
        """Return whether a tensor has one row per token in every model."""
        return (
            self.rows is not None
            and name in PER_TOKEN
            and all(
                (name in reader or (name == HEAD and reader.is_tied))
                and reader.shape(name)[:1] == reader.shape(EMBEDDING)[:1]
                for reader in self.readers
            )
        )


def _rows_with_values(
    vocabularies: Sequence[Vocabulary], sizes: Sequence[int], rows: int
) -> Tensor:
    """Return the `[models, V]` mask of the rows that count.

    A row does not count if it is padding or a placeholder in its model, but more in another.
    """
    absent, padding, placeholder, token = range(4)
    ranks_MV = torch.full((len(sizes), rows), padding)
    for ranks_V, vocabulary, size in zip(ranks_MV, vocabularies, sizes, strict=True):
        for rank, tokens in ((placeholder, vocabulary.ids), (token, vocabulary.meaningful)):
            ranks_V[[n for text in tokens if (n := vocabulary.ids[text]) < rows]] = rank
        ranks_V[size:] = absent
    is_unknown_M1 = torch.tensor([[not vocabulary.ids] for vocabulary in vocabularies])
    return (ranks_MV == ranks_MV.amax(0)) | (is_unknown_M1 & (ranks_MV != absent))
