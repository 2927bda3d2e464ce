"""Recognizes quantized checkpoints, whose stored values are not the model's weights.

Tools declare quantization in different places, and some not at all, so the tensors' dtypes and
names count as evidence too.
"""

import re
from collections.abc import Mapping
from pathlib import Path

from megadistill.common.utils.model_files import read_settings
from megadistill.common.utils.text_config import text_config

FLOATS = ("BF16", "F16", "F32", "F64")
"""The safetensors dtypes of unquantized weights."""
ADVICE = (
    "Use the unquantized model, or dequantize this one with the tool that wrote it and remove its "
    "quantization settings."
)

_CONFIG_KEYS = (
    "quantization_config",
    "compression_config",  # Early versions of compressed-tensors.
    "quantization",  # MLX.
)
_CONFIG_FILES = (
    "hf_quant_config.json",  # ModelOpt.
    "quantize_config.json",  # AutoGPTQ and GPTQModel.
    "quant_config.json",  # AutoAWQ.
)
_TENSORS = (
    r"(weight|input|[qkv]|kv)_(global_)?(scale|zero_point)\w*",  # FP8, ModelOpt, compressed-tensors
    r"weight_packed",  # compressed-tensors
    r"qweight|qzeros|scales",  # GPTQ, AWQ, MLX
    r"absmax|quant_map|SCB",  # bitsandbytes
    r"\w+_proj_(blocks|scales)",  # MXFP4
)
"""Patterns for the last component of the names of packed weights and their scales."""
_TENSOR = re.compile("|".join(_TENSORS))


class QuantizedModelError(ValueError):
    """A quantized model where unquantized weights are needed."""

    def __init__(self, evidence: str) -> None:
        super().__init__(f"{evidence}, but quantized models are not supported. {ADVICE}")
        self.evidence = evidence


def declared_quantization(directory: Path) -> str | None:
    """Describe the setting or file that declares a model quantized, or return None."""
    file = directory / "config.json"
    config = read_settings(file)
    for key in _CONFIG_KEYS:
        if settings := config.get(key) or text_config(config).get(key):
            method = settings.get("quant_method") if isinstance(settings, dict) else None
            return f"{file}: {key}: found {method or settings!r}"
    for name in _CONFIG_FILES:
        if (directory / name).is_file():
            return f"{directory}: found {name}"
    return None


def low_precision_tensor(dtypes: Mapping[str, str]) -> str | None:
    """Describe the first FP8, FP4 or integer weight, given safetensors dtypes by tensor name."""
    for name, dtype in dtypes.items():
        if dtype not in FLOATS and (dtype.startswith("F") or name.endswith(".weight")):
            return f"{name} has the dtype {dtype}"
    return None


def check_unquantized(directory: Path, dtypes: Mapping[str, str]) -> None:
    """Raise `QuantizedModelError` if the settings, dtypes or tensor names show quantization."""
    if evidence := declared_quantization(directory):
        raise QuantizedModelError(evidence)
    if evidence := low_precision_tensor(dtypes):
        raise QuantizedModelError(f"{directory}: {evidence}")
    for name in dtypes:
        if _TENSOR.fullmatch(name.rpartition(".")[2]):
            raise QuantizedModelError(f"{directory}: found the quantization tensor {name}")
