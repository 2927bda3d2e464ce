"""A broken torchvision, torchaudio or torchcodec does not matter, and a working one stays usable."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.helpers.broken_packages import break_media_packages, write_package

pytestmark = pytest.mark.integration

LIKE_TRANSFORMERS = """
import importlib.util
found = [name for name in ("torchvision", "torchaudio") if importlib.util.find_spec(name)]
"""


def run_python(script: str, folder: Path) -> str:
    command = [sys.executable, "-c", script]
    done = subprocess.run(command, cwd=folder, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr[-3000:]
    return done.stdout.strip()


def test_the_real_libraries_work_even_if_they_were_imported_before_megadistill(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The usual order is covered by the tests that start engines with these packages."""
    break_media_packages(tmp_path, monkeypatch)
    script = """
import datasets, transformers
import megadistill
from transformers import LlamaForCausalLM
print(datasets.Dataset.from_dict({"ids": [[1, 2]]}).with_format("numpy")[0]["ids"].sum())
"""
    assert run_python(script, tmp_path) == "3"


@pytest.fixture
def libraries(tmp_path: Path) -> Path:
    """A folder with a working torchvision, a broken torchaudio and instant substitutes for the rest."""
    write_package(tmp_path, "torch", "")
    write_package(tmp_path, "transformers", LIKE_TRANSFORMERS)
    write_package(tmp_path, "torchvision", "works = True")
    write_package(tmp_path, "torchaudio", "raise OSError('undefined symbol')")
    write_package(tmp_path, "torchcodec", "")
    return tmp_path


def test_only_the_broken_package_is_hidden(libraries: Path) -> None:
    script = "import megadistill, transformers, torchvision; print(transformers.found, torchvision.works)"
    assert run_python(script, libraries) == "['torchvision'] True"


@pytest.mark.parametrize("imports", ["transformers", "megadistill, transformers"])
def test_a_child_process_is_protected_and_keeps_its_own_sitecustomize(
    imports: str, libraries: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """vLLM's spawned workers and its model inspection do not import megadistill."""
    (libraries / "sitecustomize.py").write_text("mine = True")
    monkeypatch.setenv("PYTHONPATH", str(libraries))
    child = f"import {imports}, sitecustomize; print(transformers.found, sitecustomize.mine)"
    script = f"""
import subprocess, sys, megadistill, transformers
subprocess.run([sys.executable, "-c", {child!r}], check=True)
"""
    assert run_python(script, libraries) == "['torchvision'] True"


def test_without_a_broken_package_the_environment_is_unchanged(libraries: Path) -> None:
    (libraries / "torchaudio/__init__.py").write_text("")
    (libraries / "torchcodec/decoders.py").touch()
    script = """
import os
before = dict(os.environ)
import megadistill, transformers
print(dict(os.environ) == before)
"""
    assert run_python(script, libraries) == "True"


def test_nothing_is_tried_until_transformers_is_imported(libraries: Path) -> None:
    script = """
import importlib.util, sys, megadistill
assert importlib.util.find_spec("transformers")
print([name for name in sys.modules if name.startswith("torch")])
"""
    assert run_python(script, libraries) == "[]"


def test_a_broken_torch_is_reported_and_not_blamed_on_the_others(libraries: Path) -> None:
    (libraries / "torch/__init__.py").write_text("raise OSError('libtorch_cpu.so')")
    (libraries / "torchvision/__init__.py").write_text("import torch")
    script = """
import megadistill
try:
    import transformers
except OSError as error:
    print(error)
"""
    assert run_python(script, libraries) == "libtorch_cpu.so"
