"""Writes a bf16 copy of a model whose only official release is quantized, without torch.

These are gpt-oss, whose experts are in MXFP4, and DeepSeek-V3, in FP8 with a scale for each block.
MXFP4 values are exact in bf16. FP8 values are rounded to the nearest, after they are scaled.

Shape legend: E experts, O outputs, I inputs, G groups of 32 inputs.
"""

import logging
import math
import shutil
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt

from megadistill.common.utils.model_files import is_quantized_release, read_settings
from megadistill.models.weights.adjusted import (
    Adjustment,
    NewTensor,
    Resized,
    adjusted_model,
    write_json,
    write_weights,
)
from megadistill.models.weights.weight_files import INDEX_FILE, StoredTensor, stored_tensors

log = logging.getLogger(__name__)

_MXFP4_GROUP = 32
_E2M1 = np.array([0, 0.5, 1, 1.5, 2, 3, 4, 6], dtype=np.float32)
_E2M1_PAIRS = np.concatenate([_E2M1, -_E2M1])[np.stack(np.divmod(np.arange(256), 16)[::-1], 1)]
"""The two values of each byte. The first is in its low four bits."""


def _e4m3_values() -> npt.NDArray[np.float32]:
    exponent, mantissa = np.divmod(np.arange(128), 8)
    values = np.ldexp(mantissa + 8.0 * (exponent > 0), np.maximum(exponent, 1) - 10)
    values[-1] = np.nan
    return np.array([*values, *-values], dtype=np.float32)


_E4M3 = _e4m3_values()


@dataclass(frozen=True, slots=True)
class _Decoded:
    """A bf16 tensor that is computed in pieces along its first dimension."""

    shape: tuple[int, ...]
    pieces: Callable[[], Iterator[npt.NDArray[Any]]]
    dtype: str = "BF16"
    item_bytes: int = 2

    @property
    def num_bytes(self) -> int:
        return self.item_bytes * math.prod(self.shape)

    def blocks(self) -> Iterator[bytes]:
        for piece in self.pieces():
            bits = piece.view(np.uint32)
            yield ((bits + 0x7FFF + (bits >> 16 & 1)) >> 16).astype(np.uint16).tobytes()


def dequantized(directory: Path) -> Path:
    """Return the model, or its bf16 copy if `is_quantized_release`, which is cached on first use.

    Raises `ValueError` if a tensor lacks its scales, or if the cache has too little room.
    """
    if not is_quantized_release(read_settings(directory / "config.json")):
        return directory
    return adjusted_model(directory, Adjustment(rewrite=_write_copy))


def _write_copy(directory: Path, target: Path) -> None:
    config = read_settings(directory / "config.json")
    block_size = config.pop("quantization_config").get("weight_block_size")
    stored = {name: copies[0] for name, copies in stored_tensors(directory).items()}
    files: dict[str, dict[str, NewTensor]] = {}
    for name, tensor in stored.items():
        if name.endswith("_proj_blocks"):
            name, new = name.removesuffix("_blocks"), _mxfp4(name, stored)
        elif tensor.dtype == "F8_E4M3":
            new = _fp8(name, stored, block_size)
        elif name.endswith(("_proj_scales", "weight_scale_inv")):
            continue
        else:
            new = Resized(tensor, tensor.shape)
        files.setdefault(tensor.file.name, {})[name] = new
    total = sum(tensor.num_bytes for tensors in files.values() for tensor in tensors.values())
    if total > shutil.disk_usage(target).free:
        raise ValueError(
            f"{directory}: its bf16 copy needs {total / 1e9:.1f} GB, which {target.parent} lacks. "
            "Set MEGADISTILL_CACHE to a directory with that much room that all nodes share."
        )
    log.warning("%s: writing a bf16 copy of %.1f GB to %s", directory, total / 1e9, target.parent)
    for file, tensors in files.items():
        write_weights(target / file, tensors)
    if (directory / INDEX_FILE).exists():
        places = {name: file for file, tensors in files.items() for name in tensors}
        write_json(target / INDEX_FILE, {"metadata": {"total_size": total}, "weight_map": places})
    write_json(target / "config.json", config)


def _mxfp4(name: str, stored: Mapping[str, StoredTensor]) -> NewTensor:
    """Plan a stack of experts `[E, I, O]`, from its blocks `[E, O, G, 16]` and their exponents."""
    blocks = stored[name]
    scales = _scales(name.removesuffix("blocks") + "scales", stored, "U8", blocks.shape[:3])
    if (blocks.dtype, blocks.shape[3:]) != ("U8", (_MXFP4_GROUP // 2,)):
        raise ValueError(f"{blocks.file}: {name}: found {blocks.dtype} {blocks.shape}, not MXFP4")

    def experts() -> Iterator[npt.NDArray[Any]]:
        for codes, exponents_OG in zip(_mapped(blocks), _mapped(scales), strict=True):
            exponents = exponents_OG.astype(np.int32)[..., None, None] - 127
            yield np.ldexp(_E2M1_PAIRS[codes], exponents).reshape(len(codes), -1).T

    count, num_outputs, num_groups, _ = blocks.shape
    return _Decoded((count, num_groups * _MXFP4_GROUP, num_outputs), experts)


def _fp8(name: str, stored: Mapping[str, StoredTensor], block_size: list[int] | None) -> NewTensor:
    weight = stored[name]
    if not block_size or len(weight.shape) != len(block_size):
        raise ValueError(
            f"{weight.file}: {name}: found FP8 values of the shape {weight.shape} with "
            f"weight_block_size {block_size}, expected a matrix with a scale for each block"
        )
    counts = tuple(-(-size // block) for size, block in zip(weight.shape, block_size, strict=True))
    scales = _scales(f"{name}_scale_inv", stored, "F32", counts)
    return _Decoded(weight.shape, partial(_fp8_rows, weight, scales, *block_size))


def _fp8_rows(
    weight: StoredTensor, scales: StoredTensor, height: int, width: int
) -> Iterator[npt.NDArray[Any]]:
    codes_OI = _mapped(weight)
    for number, row in enumerate(_mapped(scales, np.float32)):
        values = _E4M3[codes_OI[number * height : (number + 1) * height]]
        yield values * row.repeat(width)[: weight.shape[1]]


def _scales(
    name: str, stored: Mapping[str, StoredTensor], dtype: str, shape: tuple[int, ...]
) -> StoredTensor:
    scales = stored.get(name)
    if scales is None or (scales.dtype, scales.shape) != (dtype, shape):
        found = f"{scales.dtype} {scales.shape}" if scales else "none"
        directory = next(iter(stored.values())).file.parent
        raise ValueError(
            f"{directory}: {name}: found {found}, expected {dtype} {shape}. Download it again."
        )
    return scales


def _mapped(tensor: StoredTensor, dtype: type = np.uint8) -> npt.NDArray[Any]:
    return np.asarray(np.memmap(tensor.file, dtype, "r", tensor.start, tensor.shape))
