"""Run the tests of our engines on a vLLM release, without a GPU.

    .venv/bin/python tools/try_vllm.py VERSION [pytest arguments]

The first run creates `build/vllm-VERSION`, an environment of about 8 GB with that release, the torch
that it pins and the newest transformers that it admits. It needs g++ and a CPU with AVX2. The tests
use this checkout, and pytest's summary says what broke.

vLLM publishes no x86 wheel for CPUs, and its own build for them downloads oneDNN and a fork of
Triton. This script compiles the kernels that vLLM uses on Apple Silicon, which need neither. Linear
layers use the oneDNN inside torch instead.
"""

import argparse
import os
import re
import subprocess
import sys
import sysconfig
import tarfile
import tempfile
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import httpx2

ROOT = Path(__file__).resolve().parents[1]
INDEX = os.environ.get("UV_DEFAULT_INDEX", "https://pypi.org/simple").rstrip("/")
TESTS = (
    *(
        "--full",
        "-m",
        "vllm",
        "tests/inference/rollout",
        "tests/inference",
        "tests/gpu/test_verify.py",
    ),
    *("tests/e2e/test_run.py", "tests/e2e/test_teachers.py", "tests/e2e/test_families.py"),
)
FOLLOWING_VLLM = ("torch", "transformers", "huggingface_hub", "numba")
"""Packages for which vLLM's requirement replaces ours."""
FLAGS = (
    *("-O2", "-std=c++20", "-w", "-fPIC", "-fopenmp", "-mavx2", "-mf16c", "-mfma"),
    *("-DVLLM_CPU_EXTENSION", "-DVLLM_STANDALONE_CPU_MRV2", "-DVLLM_NUMA_DISABLED"),
    "-DTORCH_EXTENSION_NAME=_C",
)
WIDER_THAN_AVX2 = r"torch\.cpu\._is_(avx512\w*|amx_tile)_supported\(\)"

ONEDNN_LINEAR = """
    if dtype == torch.float32 or torch.ops.mkldnn._is_mkldnn_bf16_supported():
        packed = torch.ops.mkldnn._reorder_linear_weight(layer.weight, None)
        linear = torch.ops.mkldnn._linear_pointwise
        layer.cpu_linear = lambda x, weight, bias: linear(x, packed, bias, "none", [], "")
        return
"""
"""Code that packs a layer's weight once, as vLLM's own x86 build does. It keeps the original,
without which vLLM cannot reload the weights."""


def run(*command: str | Path, cwd: Path = ROOT) -> None:
    """Run a command, and raise if it fails."""
    subprocess.run(command, cwd=cwd, check=True)


def uv(*arguments: str | Path) -> None:
    """Run the uv of this environment."""
    run(sys.executable, "-m", "uv", "--quiet", *arguments)


def replace(file: Path, pattern: str, replacement: str) -> None:
    """Edit a file of vLLM. Raises `ValueError` if the release has changed that part of it."""
    text, count = re.subn(pattern, replacement, file.read_text())
    if not count:
        raise ValueError(f"{file}: found no match for {pattern!r}")
    file.unlink()  # It may be a hard link into uv's cache.
    file.write_text(text)


def download_source(version: str, folder: Path) -> Path:
    """Unpack the release's source distribution, and return its directory."""
    page = httpx2.get(f"{INDEX}/vllm/", follow_redirects=True).raise_for_status()
    name = f"vllm-{version}"
    link = re.search(rf'href="([^"#]*{re.escape(name)}\.tar\.gz)', page.text)
    if link is None:
        raise ValueError(f"{page.url} lists no {name}.tar.gz")
    response = httpx2.get(page.url.join(link[1]), follow_redirects=True, timeout=600)
    (folder / "source.tar.gz").write_bytes(response.raise_for_status().content)
    with tarfile.open(folder / "source.tar.gz") as archive:
        archive.extractall(folder, [one for one in archive if _is_needed(one)])
    return folder / name


def _is_needed(member: tarfile.TarInfo) -> bool:
    parts = Path(member.name).parts
    is_plain = member.isfile() and ".." not in parts and not member.name.startswith("/")
    return is_plain and parts[1] in ("cmake", "csrc", "requirements")


def overrides(requirements: str) -> list[str]:
    """Pick the lines of vLLM's requirements that take precedence over pyproject.toml."""
    lines = (line.partition("#")[0].strip() for line in requirements.splitlines())
    return [line for line in lines if re.split(r"[^\w-]", line)[0] in FOLLOWING_VLLM]


def install(version: str, source: Path, environment: Path) -> None:
    """Install vLLM without its CUDA kernels' dependencies. Our pins are kept where they fit."""
    common, cuda = (source / "requirements" / name for name in ("common.txt", "cuda.txt"))
    wanted, pins = source / "overrides.txt", source / "pins.txt"
    wanted.write_text("\n".join(overrides(common.read_text() + "\n" + cuda.read_text())))
    locks = (ROOT / "requirements" / name for name in ("cpu.txt", "dev.txt"))
    pins.write_text("".join(lock.read_text() for lock in locks))
    python = f"--python={environment / 'bin' / 'python'}"
    uv("venv", "--clear", "--seed", f"--python={sys.executable}", environment)
    uv(
        *("pip", "compile", python, "pyproject.toml", common, wanted, f"--overrides={wanted}"),
        *("--extra=dev", "--extra=eval", "--upgrade-package=transformers", f"--output-file={pins}"),
    )
    uv("pip", "install", python, "--no-deps", "-r", pins, f"vllm=={version}", "-e", ROOT)
    (environment / "emulator").symlink_to(ROOT / ".venv" / "emulator")


def kernel_sources(cmake: str) -> list[str]:
    """List the files that vLLM compiles for every kind of CPU, and x86's sampler."""
    listed = re.search(r"(?m)^set\(VLLM_EXT_SRC\n([^)]*)\)", cmake)
    if listed is None:
        raise ValueError("cmake/cpu_extension.cmake does not set VLLM_EXT_SRC")
    return [*re.findall(r'"(.+\.cpp)"', listed[1]), "csrc/cpu/topk_topp_exact.cpp"]


def compile_kernels(source: Path, packages: Path) -> None:
    """Compile vLLM's CPU kernels into the installed package."""
    run(sys.executable, "generate_cpu_attn_dispatch.py", cwd=source / "csrc" / "cpu")
    onednn = r"(?s)#if[^#]*?(\n +// Helper function to release oneDNN)"
    replace(source / "csrc" / "cpu" / "torch_bindings.cpp", onednn, r"#if 0\1")
    torch = packages / "torch"
    headers = (source / "csrc", torch / "include", torch / "include/torch/csrc/api/include")
    compiler = ("g++", *FLAGS, *(f"-I{path}" for path in (*headers, sysconfig.get_path("include"))))
    # Parsing torch's headers would take most of the time of each file.
    (source / "common.h").write_text("#include <torch/all.h>\n")
    run(*compiler, "-x", "c++-header", "common.h", cwd=source)
    files = kernel_sources((source / "cmake" / "cpu_extension.cmake").read_text())

    def compile_file(file: str) -> str:
        run(*compiler, "-include", "common.h", "-c", file, "-o", f"{file}.o", cwd=source)
        return f"{file}.o"

    with ThreadPoolExecutor(len(os.sched_getaffinity(0))) as pool:
        objects = list(pool.map(compile_file, files))
    library = packages / "vllm" / "_C_AVX2.abi3.so"
    linked = (f"-L{torch / 'lib'}", "-lc10", "-ltorch_cpu")
    run("g++", "-shared", "-fopenmp", *objects, *linked, "-o", library, cwd=source)


def use_only_avx2(packages: Path) -> None:
    """Keep vLLM from calling the kernels for wider instructions, which need oneDNN."""
    for file in (packages / "vllm").rglob("*.py"):
        if re.search(WIDER_THAN_AVX2, file.read_text()):
            replace(file, WIDER_THAN_AVX2, "False")


def use_onednn_of_torch(packages: Path) -> None:
    """Make linear layers multiply by packed weights, which is faster for small batches."""
    file = packages / "vllm" / "model_executor" / "layers" / "utils.py"
    replace(file, r"(?=\n    # fallback case\n    layer\.cpu_linear)", ONEDNN_LINEAR)


def use_runner_without_triton(packages: Path) -> None:
    """Let vLLM use on x86 the model runner that it has for other CPUs."""
    file = packages / "vllm" / "platforms" / "cpu.py"
    replace(file, r'raise RuntimeError\("vLLM on x86 CPUs requires Triton.*', "pass")
    replace(file, r"return not HAS_TRITON and .*X86", "return True")
    # The wheel is built for CUDA, so vLLM must be told that it runs on a CPU.
    detection = file.with_name("__init__.py")
    replace(detection, r'envs\.VLLM_TARGET_DEVICE == "cpu"', "True")


def build(version: str, environment: Path) -> None:
    """Create the environment, replacing an unfinished one."""
    print(f"Building {environment}, which takes five to ten CPU minutes.", flush=True)
    with tempfile.TemporaryDirectory() as folder:
        source = download_source(version, Path(folder))
        install(version, source, environment)
        (packages,) = environment.glob("lib/python*/site-packages")
        use_runner_without_triton(packages)
        use_only_avx2(packages)
        use_onednn_of_torch(packages)
        compile_kernels(source, packages)


def main(arguments: Sequence[str]) -> int:
    """Build the environment unless it exists, and return pytest's exit code."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("version", help="a release on PyPI, such as 0.36.0")
    parser.add_argument("pytest", nargs=argparse.REMAINDER, help=f"default: {' '.join(TESTS)}")
    options = parser.parse_args(arguments)
    environment = ROOT / "build" / f"vllm-{options.version}"
    if not (environment / ".built").exists():
        try:
            build(options.version, environment)
        except (OSError, ValueError, httpx2.HTTPError, subprocess.CalledProcessError) as error:
            parser.exit(2, f"vLLM {options.version} could not be built: {error}\n")
        (environment / ".built").touch()
    programs = environment / "bin"
    variables = {"PATH": f"{programs}{os.pathsep}{os.environ['PATH']}", "OMP_NUM_THREADS": "1"}
    variables |= {"HF_HUB_OFFLINE": "1", "WANDB_MODE": "offline", "PYTHONDONTWRITEBYTECODE": ""}
    command = [programs / "pytest", *(options.pytest or TESTS)]
    return subprocess.run(command, cwd=ROOT, env=os.environ | variables).returncode


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
