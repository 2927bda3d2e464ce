"""Tests the container recipes without building them."""

import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.integration

ROOT = Path(__file__).parents[2]
DOCKERFILE = (ROOT / "containers/Dockerfile").read_text(encoding="utf-8")
DEFINITION = (ROOT / "containers/megadistill.def").read_text(encoding="utf-8")


def lint(command: list[str], text: str | None = None) -> None:
    name, *arguments = command
    # tools/test.sh does not activate the environment.
    program = shutil.which(name, path=Path(sys.executable).parent) or shutil.which(name)
    if program is None:
        pytest.skip(f"{name} is not installed")
    command = [program, *arguments]
    done = subprocess.run(command, input=text, capture_output=True, text=True, cwd=ROOT)
    assert done.returncode == 0, done.stdout + done.stderr


def section(name: str) -> str:
    """Of the Apptainer definition."""
    found = re.search(rf"^%{name}\n(.*?)(?=^%|\Z)", DEFINITION, re.DOTALL | re.MULTILINE)
    assert found is not None
    return found[1]


@pytest.mark.parametrize("name", ["post", "environment", "runscript", "test"])
def test_the_shell_in_the_apptainer_recipe_passes_its_linter(name: str) -> None:
    lint(["shellcheck", "--shell=sh", "-"], section(name))


def test_docker_and_apptainer_use_the_same_base_image_and_locked_packages() -> None:
    base = re.search(r"^ARG BASE=(\S+)", DOCKERFILE, re.MULTILINE)
    assert base is not None
    assert f"From: {base[1]}\n" in DEFINITION
    packages = [
        re.search(r"recommends ([^&\n]*)", text.replace("\\\n", ""))[1].split()
        for text in (DOCKERFILE, DEFINITION)
    ]
    assert packages[0] == packages[1]
    assert {"ibverbs-providers", "libibverbs1", "librdmacm1"} <= set(packages[0])
    assert "tools/setup_env.sh --gpu" in section("post")
    assert "megadistill verify --quick" in section("test")
    # The checkout's own environment, runs and data stay out of both.
    ignored = (ROOT / ".dockerignore").read_text(encoding="utf-8").split()
    copied = [line.split()[0] for line in section("files").splitlines() if line.strip()]
    assert {".python-version", "pyproject.toml", "megadistill", "requirements", "tools"} <= set(
        copied
    )
    assert not {*ignored, "."} & set(copied)
    # Its CUDA is that of the set.
    lock = (ROOT / "requirements/gpu.txt").read_text(encoding="utf-8")
    toolkit = re.search(r"^cuda-toolkit==(\d+\.\d+)", lock, re.MULTILINE)
    assert toolkit is not None
    assert f"cuda:{toolkit[1]}." in base[1]
    assert "cudnn" not in base[1], "torch brings its own cuDNN"


@pytest.mark.parametrize(
    ("gpu", "expected"), [(True, "megadistill verify --quick"), (False, "check_gpu_env.py")]
)
def test_the_apptainer_test_asks_for_a_gpu_only_where_there_is_one(
    gpu: bool, expected: str, tmp_path: Path
) -> None:
    """Apptainer runs it at the end of every build, in a read-only image."""
    report = 'echo "${0##*/} $* in $PWD"'
    for name, text in (
        ("nvidia-smi", str(gpu).lower()),
        ("megadistill", report),
        ("python", report),
    ):
        (tmp_path / name).write_text(f"#!/bin/sh\n{text}\n")
        (tmp_path / name).chmod(0o755)
    variables = {"PATH": f"{tmp_path}:/usr/bin:/bin", "TMPDIR": str(tmp_path)}
    output = subprocess.check_output(["sh", "-c", section("test")], env=variables, text=True)
    assert f"{expected} in {tmp_path}/" in output
