"""Reads the settings and other text files of a model directory."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from megadistill.common.utils.json_files import parse_shallow

ADAPTER_CONFIG, ADAPTER_WEIGHTS = "adapter_config.json", "adapter_model.safetensors"
"""The files of a PEFT adapter directory."""
GIVEN_CONFIG = ".given/config.json"
"""The file in which an adjusted copy keeps its config as it was before `standard_config`."""
LFS_POINTER = b"version https://git-lfs"
QUANTIZED_RELEASES = {"gpt_oss": "mxfp4", "deepseek_v3": "fp8"}
"""The `quant_method` of the families whose only official release is quantized, by `model_type`."""


def is_quantized_release(config: Mapping[str, Any]) -> bool:
    """Return whether a model is quantized like its family's only release, which we dequantize."""
    method = QUANTIZED_RELEASES.get(str(config.get("model_type")))
    settings = config.get("quantization_config")
    return bool(method) and isinstance(settings, dict) and settings.get("quant_method") == method


def check_content(file: Path, what: str) -> None:
    """Raise `ValueError` if a file is a Git LFS pointer instead of the real content, `what`."""
    with file.open("rb") as stream:
        if stream.read(len(LFS_POINTER)) == LFS_POINTER:
            raise ValueError(
                f"{file}: found a Git LFS pointer, expected {what}; run `git lfs pull`"
            )


def read_text(file: Path, what: str) -> str:
    """Read a text file of a model.

    Raises `ValueError` for files that the Hugging Face libraries reject or misread: a Git LFS
    pointer, an encoding other than UTF-8, or a byte order mark.
    """
    check_content(file, what)
    try:
        text = file.read_text(encoding="utf-8")
    except UnicodeDecodeError as error:
        raise ValueError(f"{file}: not UTF-8: {error}; download it again") from None
    if text.startswith("\ufeff"):
        raise ValueError(
            f"{file}: starts with a byte order mark, expected {what}; save it as UTF-8 without one"
        )
    return text


def read_settings(file: Path) -> dict[str, Any]:
    """Read a model's JSON file, or return {} if it is missing. Raises `ValueError` if invalid."""
    if not file.is_file():
        return {}
    text = read_text(file, "JSON")
    try:
        settings = parse_shallow(text)
    except ValueError as error:
        raise ValueError(f"{file}: not valid JSON: {error}; download it again") from None
    if not isinstance(settings, dict):
        excerpt = str(settings)[:40]
        raise ValueError(f"{file}: found {excerpt!r}, expected a JSON object of settings")
    return settings


def optional_settings(file: Path) -> dict[str, Any]:
    """Read a JSON object that only improves a message, or return {} if it is unreadable."""
    try:
        settings = parse_shallow(file.read_text(encoding="utf-8-sig"))
    except OSError, ValueError:
        return {}
    return settings if isinstance(settings, dict) else {}
