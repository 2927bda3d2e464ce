"""The GPU benchmark's record of its GPU, and of the versions of the libraries that it loads."""

import ctypes
import subprocess
from collections.abc import Callable
from contextlib import suppress
from importlib import metadata

import torch

from tools.bench.step.processes import query_gpu
from tools.bench.step.task import Result, Task, serve

PACKAGES = ("torch", "vllm", "transformer_engine", "transformers", "trl", "peft", "liger_kernel")


def prepare(_: Task) -> Callable[[], Result]:
    """Read the versions. Those of cuBLAS and cuDNN come from the loaded libraries themselves."""
    name, driver = (
        subprocess.check_output(query_gpu("name,driver_version"), text=True)
        .split("\n")[0]
        .split(", ")
    )
    versions = {"gpu": name, "driver": driver, "cudnn": torch.backends.cudnn.version()}  # type: ignore[no-untyped-call]
    with suppress(OSError):
        major = str(torch.version.cuda).partition(".")[0]
        versions["cublas"] = ctypes.CDLL(f"libcublasLt.so.{major}").cublasLtGetVersion()
    for package in PACKAGES:
        with suppress(metadata.PackageNotFoundError):
            versions[package] = metadata.version(package)
    return lambda: versions


if __name__ == "__main__":
    serve(prepare)
