"""Allocation of large host tensors."""

import math
from collections.abc import Sequence

import numpy as np
import torch

HUGE_PAGE_BYTES = 4 << 20
"""The size from which NumPy asks Linux for huge pages."""


def empty(*shape: int, dtype: torch.dtype) -> torch.Tensor:
    """Return an uninitialized host tensor, in huge pages if it is large and Linux grants them.

    PyTorch uses small pages by default. Faulting them in takes longer than filling them.
    """
    num_bytes = math.prod(shape) * dtype.itemsize
    if num_bytes < HUGE_PAGE_BYTES:
        return torch.empty(shape, dtype=dtype)
    return torch.from_numpy(np.empty(num_bytes, np.uint8)).view(dtype).view(shape)


def cat(parts: Sequence[torch.Tensor]) -> torch.Tensor:
    """Concatenate host tensors of one dtype along their first dimension, into `empty` memory."""
    joined = empty(sum(map(len, parts)), *parts[0].shape[1:], dtype=parts[0].dtype)
    return torch.cat([part.detach() for part in parts], out=joined)
