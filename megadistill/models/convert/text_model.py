"""Reads a text model's tensors by plain name, and writes them back as the source stored them.

`tensor_names` describes the difference between the two forms.
"""

from collections.abc import Iterable, Iterator
from pathlib import Path

import torch
from torch import Tensor

from megadistill.models.architectures.families import declares_tied
from megadistill.models.architectures.shapes import EMBEDDING, HEAD
from megadistill.models.convert.hf_files import SafetensorsReader, SafetensorsWriter
from megadistill.models.resolve import resolve_model
from megadistill.models.weights.dequantize import dequantized
from megadistill.models.weights.tensor_names import (
    Naming,
    encoder_key,
    plain_name,
    read_naming,
    text_tensors,
)


class TextModelReader:
    """Reads a model's tensors by plain name. A returned tensor is a view of a mapped file.

    A tied LM head can be read, but is not among the `names`, even if the files have a copy of it.
    """

    def __init__(self, model: str | Path) -> None:
        """Open a model, given its path or name as in a config. Raises `ValueError`."""
        self.files = SafetensorsReader(dequantized(resolve_model(str(model))))
        self.directory = self.files.directory
        self.naming = read_naming(self.directory, self.files.names)
        self._tensors = text_tensors(self.files.tensors, self.naming)
        self.is_tied = EMBEDDING in self and (HEAD not in self or declares_tied(self.directory))
        if self.is_tied:
            self._tensors.pop(HEAD, None)
        self._untrained = {encoder_key(plain_name(name)): name for name in self.naming.untrained}
        self._stored = {plain_name(name): name for name in self.files.names}

    @property
    def names(self) -> tuple[str, ...]:
        return tuple(self._tensors)

    def __contains__(self, name: str) -> bool:
        return name in self._tensors

    def read(self, name: str) -> Tensor:
        """Read a tensor. Raises `ValueError` if the model has none of that name."""
        stored, index = self._locate(name)
        return self.files.read(stored)[index] if index else self.files.read(stored)

    __call__ = read

    def shape(self, name: str) -> tuple[int, ...]:
        """Return a tensor's shape without reading its data."""
        return self._tensors[self._source(name)].shape

    def dtype(self, name: str) -> torch.dtype:
        """Return a tensor's dtype without reading its data."""
        return self.files.dtype(self._locate(name)[0])

    def untrained(self) -> Iterator[tuple[str, Tensor]]:
        """Yield the tensors that the text model does not use, by their stored names."""
        return ((name, self.files.read(name)) for name in self.naming.untrained)

    def counterpart(self, name: str) -> Tensor | None:
        """Read this model's version of another model's untrained tensor, if it has one."""
        stored = self._untrained.get(encoder_key(plain_name(name)))
        return None if stored is None else self.files.read(stored)

    def _source(self, name: str) -> str:
        return EMBEDDING if name == HEAD and self.is_tied else name

    def _locate(self, name: str) -> tuple[str, tuple[int | slice, ...]]:
        """Return the stored tensor that holds `name`, and the index of that part."""
        name = self._source(name)
        if name in self.files.tensors:
            return name, ()
        place = self.naming.place(name)
        if place is None or name in self._stored or name not in self._tensors:
            return self._stored.get(name, name), ()
        return self._stored[place.stack], place.index(self.shape(name)[0])


def write_text_model(
    writer: SafetensorsWriter,
    tensors: Iterable[tuple[str, Tensor]],
    naming: Naming,
    untrained: Iterable[tuple[str, Tensor]] = (),
) -> None:
    """Write `tensors`, which have plain names, as `naming` describes, and then the untrained ones.

    Experts may come in any order. A stack is held in host memory until it is complete.
    """
    stacks: dict[str, Tensor] = {}
    missing: dict[str, int] = {}
    for name, tensor in tensors:
        if (place := naming.place(name)) is None:
            writer.write(naming.stored(name), tensor)
            continue
        rows, *columns = tensor.shape
        stack = place.stack
        if stack not in stacks:
            shape = naming.stacked_experts, place.num_parts * rows, *columns
            stacks[stack] = torch.empty(shape, dtype=tensor.dtype)
            missing[stack] = stacks[stack].numel()
        stacks[stack][place.index(rows)].copy_(tensor)
        missing[stack] -= tensor.numel()
        if not missing[stack]:
            writer.write(naming.stored(stack), stacks.pop(stack))
    assert not stacks, f"experts are missing from {sorted(stacks)}"
    for name, tensor in untrained:
        writer.write(name, tensor, sets_dtype=False)
