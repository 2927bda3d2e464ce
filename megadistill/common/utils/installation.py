"""Checks of the Python environment and the tools that a GPU node needs, without torch."""

import csv
import os
import re
import shutil
import subprocess
import sys
import sysconfig
from collections import defaultdict
from collections.abc import Iterable
from importlib import metadata
from pathlib import Path

MIN_CUDNN = (9, 18)
"""Older versions have been reported to give wrong gradients for packed attention on Hopper."""
COMPILER_ADVICE = (
    "Triton and torch.compile need both on every GPU node. Load a compiler module or set CC, and "
    f"install python3.{sys.version_info.minor}-dev or use a Python that includes its headers."
)
DEFAULT_TOOLKIT = "/usr/local/cuda"
STRAY_FILES = {"build_backend.py"}
"""flashinfer-python and torch-c-dlpack-ext both ship this build script, which nothing imports."""


def compiler_problem() -> str | None:
    """Return why Triton and `torch.compile` could not build their launchers here, or None.

    Both compile small C extension modules on the compute node the first time that a kernel runs.
    """
    # Triton's order: $CC, then gcc, then clang.
    compilers = [os.environ["CC"]] if os.environ.get("CC") else ["gcc", "clang"]
    problems = []
    if not any(shutil.which(compiler) for compiler in compilers):
        problems.append(f"no C compiler ({' or '.join(compilers)} is not on PATH)")
    header = Path(sysconfig.get_path("include"), "Python.h")
    if not header.is_file():
        problems.append(f"no {header}")
    return " and ".join(problems) or None


def has_cuda_vllm() -> bool:
    """Return whether vLLM is installed, and built for GPUs."""
    try:
        return "cpu" not in metadata.version("vllm")
    except metadata.PackageNotFoundError:
        return False


def file_conflicts(site_packages: Path | None = None) -> dict[tuple[str, ...], list[str]]:
    """Return the files that several distributions installed with different content, by owner.

    pip lets the last installation win and `pip check` does not notice. Identical copies are
    harmless: transformer-engine and transformer-engine-cu13, for example, ship the same Python
    files.
    """
    folders = [site_packages] if site_packages else _site_packages()
    hashes: dict[str, dict[str, str]] = defaultdict(dict)
    for folder in folders:
        for distribution in metadata.distributions(path=[str(folder)]):
            name = distribution.name
            # `distribution.files` would stat every file, which is slow on a shared file system.
            rows = csv.reader((distribution.read_text("RECORD") or "").splitlines())
            for file, digest, *_ in filter(None, rows):
                if digest and file not in STRAY_FILES:
                    hashes[os.path.normpath(f"{folder}/{file}")][name] = digest
    conflicts = defaultdict(list)
    for path, by_owner in hashes.items():
        if len(set(by_owner.values())) > 1:
            conflicts[tuple(sorted(by_owner))].append(path)
    return dict(conflicts)


def describe_conflicts(conflicts: dict[tuple[str, ...], list[str]]) -> str:
    """Summarize the result of `file_conflicts` in one line."""
    return "; ".join(
        f"{' and '.join(owners)} overwrite each other in {len(files)} file(s), such as {min(files)}"
        for owners, files in conflicts.items()
    )


def cudnn_folders() -> list[Path]:
    """Return every folder from which torch or Transformer Engine may load cuDNN.

    Torch takes pip's copy unless LD_LIBRARY_PATH has another. Transformer Engine looks in the CUDA
    toolkit and on the linker's path first. A process that mixes two copies can fail with
    CUDNN_STATUS_SUBLIBRARY_LOADING_FAILED.
    """
    libraries: list[Path] = []
    for folder in _site_packages():
        libraries += folder.glob("nvidia/*/lib/libcudnn.so*")
    for name in filter(None, os.environ.get("LD_LIBRARY_PATH", "").split(":")):
        libraries += Path(name).glob("libcudnn.so*")
    homes = [
        os.environ.get(name) for name in ("CUDNN_HOME", "CUDNN_PATH", "CUDA_HOME", "CUDA_PATH")
    ]
    for home in {*filter(None, homes), DEFAULT_TOOLKIT}:
        libraries += Path(home).rglob("libcudnn.so*")
    libraries += _linker_cache("libcudnn.so")
    return sorted({path.resolve().parent for path in libraries if "stub" not in path.parent.name})


def cudnn_release(number: int) -> tuple[int, int, int]:
    """Split cuDNN's version number into major, minor and patch. Version 9 widened the encoding."""
    major, rest = divmod(number, 10000 if number >= 90000 else 1000)
    return (major, *divmod(rest, 100))


def _site_packages() -> Iterable[Path]:
    return {Path(sysconfig.get_path(name)).resolve() for name in ("purelib", "platlib")}


def _linker_cache(library: str) -> list[Path]:
    """Return the files that the dynamic linker's cache lists under exactly this name."""
    ldconfig = shutil.which("ldconfig") or shutil.which("ldconfig", path="/sbin:/usr/sbin")
    if ldconfig is None:
        return []
    listing = subprocess.run([ldconfig, "-p"], capture_output=True, text=True, check=False).stdout
    paths = re.findall(rf"^\s*{re.escape(library)} .*=> (.+)$", listing, re.MULTILINE)
    return [Path(path) for path in paths]
