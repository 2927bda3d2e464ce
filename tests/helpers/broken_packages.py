"""Packages that are installed but fail to import, for the processes that a test starts."""

import os
from pathlib import Path

import pytest

from tests.forking.proxy import COLD

MEDIA_ERRORS = {
    "torchvision": 'RuntimeError("operator torchvision::nms does not exist")',
    "torchaudio": 'OSError("Could not load this library: _torchaudio.so")',
    "torchcodec": 'OSError("Could not load this library: libtorchcodec_image.so")',
}
"""The errors that PyPI's builds raise next to torch's CPU build."""


def write_package(folder: Path, name: str, source: str) -> None:
    """Write a package with its distribution metadata."""
    (folder / name).mkdir(parents=True)
    (folder / name / "__init__.py").write_text(source)
    info = folder / f"{name}-1.0.dist-info"
    info.mkdir()
    (info / "METADATA").write_text(f"Metadata-Version: 2.1\nName: {name}\nVersion: 1.0\n")


def break_media_packages(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Give every process started from now on a broken torchvision, torchaudio and torchcodec."""
    packages = folder / "broken-packages"
    for name, error in MEDIA_ERRORS.items():
        write_package(packages, name, f"raise {error}\n")
    monkeypatch.setenv(COLD, "megadistill")  # Every process must survive its own imports.
    monkeypatch.setenv("PYTHONPATH", str(packages), prepend=os.pathsep)
    # vLLM skips the subprocess that inspects a model if its cache has the answer.
    monkeypatch.setenv("VLLM_CACHE_ROOT", str(folder / "vllm-cache"))
