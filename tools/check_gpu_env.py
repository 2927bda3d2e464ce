"""Check an installed GPU environment without needing a GPU: .venv/bin/python tools/check_gpu_env.py

Compares the packages with the lock, looks for overwritten files and a second cuDNN, and imports the
libraries and every megadistill module. No kernel runs; `megadistill verify` does that on a GPU node.
"""

import ctypes
import os
import pkgutil
import re
import subprocess
import sys
import sysconfig
import tempfile
from collections.abc import Iterable, Iterator, Mapping
from importlib import metadata
from pathlib import Path

import megadistill
from megadistill.common.utils import installation

LOCK = Path(__file__).resolve().parents[1] / "requirements" / "gpu.txt"
LIBRARIES = (
    "triton",
    "flashinfer",
    "tilelang",
    "fla.ops.gated_delta_rule",
    "fla.ops.simple_gla",
    "vllm.v1.engine.llm_engine",
    "vllm.v1.worker.gpu_worker",
    "torchvision",
)
"""Each is imported in a process of its own, without megadistill, so that nothing hides a failure."""
TRANSFORMER_ENGINE = """
import torch
import transformer_engine.pytorch
import transformer_engine_torch
from megatron.core.extensions import transformer_engine as layers
assert layers.HAVE_TE, "Megatron-Core did not find Transformer Engine"
import megadistill.trainer.loop

from pathlib import Path
mapped = {line.split()[-1] for line in Path("/proc/self/maps").read_text().splitlines()}
folders = {str(Path(file).parent) for file in mapped if Path(file).name.startswith("libcudnn")}
assert len(folders) == 1, f"cuDNN was loaded from {sorted(folders)}"
print("cuDNN loaded from", *folders)
"""

Result = tuple[str, bool, str]
"""A check's name, whether it passed, and what it found."""


def main() -> int:
    """Print one line for each check, and return 1 if any failed."""
    failed = False
    for checks in (check_packages, check_cudnn, check_symbols, check_imports):
        for name, passed, found in checks():
            print("pass" if passed else "FAIL", name + (f": {found}" if found else ""), flush=True)
            failed |= not passed
    return int(failed)


def check_packages() -> Iterator[Result]:
    """Check versions, declared dependencies, file ownership and the compiler."""
    lines = LOCK.read_text(encoding="utf-8").splitlines()
    pins = dict(line.split("==") for line in lines if not line.startswith("#"))
    wrong = [f"{name}=={pin}" for name, pin in pins.items() if installed_version(name) != pin]
    yield f"the {len(pins)} pinned versions", not wrong, ", ".join(f"no {pin}" for pin in wrong)
    yield run("pip check", "-m", "pip", "check")
    conflicts = installation.file_conflicts()
    yield "no overwritten files", not conflicts, installation.describe_conflicts(conflicts)
    problem = installation.compiler_problem()
    yield "C compiler and Python.h", problem is None, problem or ""


def installed_version(name: str) -> str | None:
    """Return a distribution's version without a local label such as `+cu130`."""
    try:
        return metadata.version(name).partition("+")[0]
    except metadata.PackageNotFoundError:
        return None


def check_cudnn() -> Iterator[Result]:
    """Check that there is exactly one cuDNN, and ask the library itself for its version."""
    folders = installation.cudnn_folders()
    yield "exactly one cuDNN", len(folders) == 1, ", ".join(map(str, folders))
    for folder in folders:
        library = ctypes.CDLL(str(min(folder.glob("libcudnn.so*"))))
        release = installation.cudnn_release(library.cudnnGetVersion())
        yield "cuDNN version", release >= installation.MIN_CUDNN, ".".join(map(str, release))


def check_symbols() -> Iterator[Result]:
    """List what Transformer Engine needs and NVIDIA's packages lack. Only a call of one would fail."""
    packages = Path(sysconfig.get_path("platlib"))
    for library in packages.glob("transformer_engine/**/libtransformer_engine.so"):
        missing = unresolved_symbols(library, packages.glob("nvidia/*/lib"))
        yield f"unresolved symbols of {library.name}", True, ", ".join(missing) or "none"


def unresolved_symbols(library: Path, folders: Iterable[Path]) -> list[str]:
    """List the symbols that the loader cannot bind, except the driver's, which may be absent."""
    paths = [os.environ.get("LD_LIBRARY_PATH"), *map(str, folders)]
    variables = os.environ | {"LD_LIBRARY_PATH": ":".join(filter(None, paths))}
    done = subprocess.run(["ldd", "-r", library], env=variables, capture_output=True, text=True)
    return sorted(set(re.findall(r"undefined symbol: (?!cu[A-Z])(\w+)", done.stdout + done.stderr)))


def check_imports() -> Iterator[Result]:
    """Import the libraries and megadistill as they are here, then Transformer Engine with a driver."""
    yield run(
        "import torch", "-c", "import torch; assert torch.version.cuda; print(torch.__version__)"
    )
    for module in LIBRARIES:
        yield run(f"import {module}", "-c", f"import {module}")
    modules = [found.name for found in pkgutil.walk_packages(megadistill.__path__, "megadistill.")]
    script = f"import {', '.join(modules)}, megatron.core"
    yield run(f"import megatron.core and {len(modules)} megadistill modules", "-c", script)

    with tempfile.TemporaryDirectory() as folder:
        name = "import Transformer Engine's extension, and the trainer on top of it"
        environment = {}
        if not has_driver():
            name += " (with a stub driver)"
            write_stub_driver(Path(folder))
            paths = [folder, os.environ.get("LD_LIBRARY_PATH")]
            environment["LD_LIBRARY_PATH"] = ":".join(filter(None, paths))
        yield run(name, "-c", TRANSFORMER_ENGINE, environment=environment)


def has_driver() -> bool:
    """Return whether NVIDIA's driver library is installed."""
    try:
        ctypes.CDLL("libcuda.so.1")
    except OSError:
        return False
    return True


def write_stub_driver(folder: Path) -> None:
    """Write an empty libcuda.so.1, which lets Transformer Engine's libraries load.

    The loader still has to resolve every symbol that the extension needs from torch and the core library.
    """
    command = [
        os.environ.get("CC", "cc"),
        "-shared",
        "-x",
        "c",
        "-",
        "-o",
        str(folder / "libcuda.so.1"),
    ]
    subprocess.run(command, input="", text=True, check=True)


def run(name: str, *arguments: str, environment: Mapping[str, str] | None = None) -> Result:
    """Run this Python with `arguments`. Report its last line of output, or the end of its errors."""
    variables = {**os.environ, **(environment or {})}
    done = subprocess.run(
        [sys.executable, *arguments], env=variables, capture_output=True, text=True
    )
    if done.returncode:
        return name, False, f"exit code {done.returncode}\n{(done.stdout + done.stderr)[-3000:]}"
    return name, True, done.stdout.strip().rpartition("\n")[2]


if __name__ == "__main__":
    sys.exit(main())
