"""Keeps activations in host memory up to a limit, and the others in a scratch file.

The file has no name, so the kernel deletes it however the process ends. It consists of pages that
are reused, and therefore grows only to the most that it has held at once.
"""

import errno
import math
import os
import tempfile
import weakref
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import IO, Any, Self

import torch
from torch import Tensor

from megadistill.recipes.fit.ranks import local_ranks
from megadistill.recipes.fit.scratch import (
    ADVICE,
    activation_limit,
    scratch_directory,
    usable_memory,
)
from megadistill.trainer.planning.estimate import GIB

PAGE_BYTES = 1 << 18


class Stored:
    """A tensor in a `Store`. Its space is freed with the last reference to this object."""

    def __init__(self, read: Callable[[], Tensor], free: Callable[[], object]) -> None:
        self.read = read
        """Returns the tensor in host memory. It must not be modified."""
        weakref.finalize(self, free)


class Store:
    """The activations of one rank."""

    def __init__(self, limit: float, directory: Path | None) -> None:
        """Keep `limit` bytes in memory, or everything if there is no scratch `directory`."""
        self._limit = math.inf if directory is None else limit
        self._directory = directory
        self._memory_bytes = 0
        self._file: IO[bytes] | None = None
        self._num_pages = 0
        self._free_pages: list[int] = []

    @classmethod
    def of_rank(cls) -> Self:
        """Create a store with this process's part of its node's limit."""
        return cls(activation_limit(usable_memory()) / local_ranks(), scratch_directory())

    def keep(self, value: Any) -> Any:
        """Replace each tensor, also in tuples and dictionaries, by a `Stored`."""
        return _mapped(value, Tensor, self._keep, {})

    def close(self) -> None:
        """Delete the file now. The traceback of a failure could keep its tensors alive for long."""
        if self._file is not None:
            self._file.close()

    def _keep(self, tensor: Tensor) -> Stored:
        # Both places return the same layout, so the limit cannot change any result.
        host = tensor.contiguous().cpu()
        size = host.nbytes
        if not size or self._memory_bytes + size <= self._limit:
            self._memory_bytes += size
            return Stored(lambda: host, lambda: self._free_memory(size))
        shape = host.shape
        dtype = host.dtype
        pages = self._write(host)
        return Stored(lambda: self._read(pages, shape, dtype), lambda: self._free(pages))

    def _write(self, tensor: Tensor) -> list[int]:
        pages = []
        with self._explaining_errors():
            if self._file is None:
                self._file = tempfile.TemporaryFile(buffering=0, dir=self._directory)  # noqa: SIM115
            for data in _paged(tensor):
                if not self._free_pages:
                    self._free_pages.append(self._num_pages)
                    self._num_pages += 1
                pages.append(self._free_pages.pop())
                done = 0
                while done < len(data):
                    offset = pages[-1] * PAGE_BYTES + done
                    done += os.pwrite(self._file.fileno(), data[done:], offset)
        return pages

    def _read(self, pages: Sequence[int], shape: torch.Size, dtype: torch.dtype) -> Tensor:
        assert self._file is not None
        tensor = torch.empty(shape, dtype=dtype)
        with self._explaining_errors():
            for page, data in zip(pages, _paged(tensor), strict=True):
                if os.preadv(self._file.fileno(), [data], page * PAGE_BYTES) != len(data):
                    raise OSError(errno.EIO, os.strerror(errno.EIO))
        return tensor

    def _free_memory(self, size: int) -> None:
        self._memory_bytes -= size

    def _free(self, pages: Sequence[int]) -> None:
        self._free_pages += reversed(pages)  # The next tensor gets them in the same order.
        if len(self._free_pages) == self._num_pages:
            self.close()
            self._file = None
            self._num_pages = 0
            self._free_pages.clear()

    @contextmanager
    def _explaining_errors(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            self.close()
            size_gib = self._num_pages * PAGE_BYTES / GIB
            raise ValueError(
                f"{self._directory}: the fit's scratch file failed at a size of {size_gib:.1f} GiB "
                f"({error.strerror}). {ADVICE}"
            ) from error


def load(value: Any, device: torch.device) -> Any:
    """Return what was given to `Store.keep`, with its tensors on `device`."""
    return _mapped(value, Stored, lambda stored: stored.read().to(device), {})


def _paged(tensor: Tensor) -> list[memoryview]:
    data = tensor.view(-1).view(torch.uint8).numpy().data
    return [data[start : start + PAGE_BYTES] for start in range(0, len(data), PAGE_BYTES)]


def _mapped(value: Any, kind: type, function: Callable[[Any], Any], done: dict[int, Any]) -> Any:
    """Apply `function` to the `kind` in tuples and dictionaries, once even if it occurs twice."""
    if isinstance(value, kind):
        if id(value) not in done:
            done[id(value)] = function(value)
        return done[id(value)]
    if type(value) is tuple:
        return tuple(_mapped(item, kind, function, done) for item in value)
    if type(value) is dict:
        return {key: _mapped(item, kind, function, done) for key, item in value.items()}
    return value
