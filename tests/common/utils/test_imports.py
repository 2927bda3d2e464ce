"""`quick_imports` leaves nothing behind, and a failed import is reported as what it is."""

import gc
import importlib
import importlib.metadata
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import jinja2
import pytest
import transformers
from transformers.utils import _LazyModule

from megadistill.commands import cli
from megadistill.common.utils.imports import explained_imports, quick_imports
from megadistill.models.tokenizers import load_tokenizer
from tests.helpers.broken_packages import write_package
from tests.helpers.tiny import make_tokenizer

ERRORS = ["OSError", "RuntimeError", "ValueError", "AttributeError", "ImportError"]


@pytest.fixture
def packages(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """A folder on the import path."""
    monkeypatch.syspath_prepend(tmp_path)
    yield tmp_path
    sys.modules.pop("lazy_library", None)


def test_quick_imports_restores_everything_after_an_exception() -> None:
    original = importlib.metadata.packages_distributions

    def fail() -> None:
        with quick_imports("never_imported"):
            assert not gc.isenabled()
            assert sys.modules["never_imported"] is None
            raise KeyError("start-up failed")

    with pytest.raises(KeyError, match="start-up failed"):
        fail()
    assert gc.isenabled()
    assert "never_imported" not in sys.modules
    assert importlib.metadata.packages_distributions is original


def test_a_package_that_transformers_has_already_found_can_still_be_hidden(monkeypatch) -> None:
    is_available = transformers.utils.is_scipy_available
    assert is_available()
    monkeypatch.delitem(sys.modules, "scipy", raising=False)
    with quick_imports("scipy"):
        found = is_available()
    is_available.cache_clear()
    assert not found


@pytest.mark.integration
def test_a_worker_forked_inside_quick_imports_collects_garbage_and_can_import() -> None:
    script = """
import gc, multiprocessing
from megadistill.common.utils.imports import quick_imports

def work():
    import colorsys
    print("worker", gc.isenabled(), flush=True)

with quick_imports("colorsys"):
    worker = multiprocessing.get_context("fork").Process(target=work)
    worker.start()
    worker.join()
    print("inside", gc.isenabled())
print("after", gc.isenabled())
gc.disable()
with quick_imports():
    pass
print("disabled before", gc.isenabled())
"""
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True)
    expected = ["worker True", "inside False", "after True", "disabled before False"]
    assert done.stdout.splitlines() == expected, done.stderr


@pytest.mark.parametrize("kind", ERRORS)
def test_a_broken_library_is_not_reported_as_an_unreadable_tokenizer(
    kind: str, packages: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The failure passes through transformers' real lazy module, which rewords some kinds."""
    write_package(packages, "native_library", f"raise {kind}('undefined symbol: nms')")
    write_package(packages, "lazy_library", "")
    (packages / "lazy_library/llama.py").write_text("import native_library")
    file = str(packages / "lazy_library/__init__.py")
    lazy = _LazyModule("lazy_library", file, {"llama": ["LlamaConfig"]})
    monkeypatch.setattr(
        transformers.AutoTokenizer, "from_pretrained", lambda *_, **__: lazy.LlamaConfig
    )
    make_tokenizer(["word"]).save_pretrained(packages / "model")
    with pytest.raises(
        ImportError, match=f"native_library.*{kind}: undefined symbol: nms"
    ) as raised:
        load_tokenizer(packages / "model")
    assert "tokenizer" not in str(raised.value).replace(sys.prefix, "")


@pytest.mark.parametrize("kind", ERRORS)
def test_a_command_names_the_library_that_failed_to_import(
    kind: str, packages: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    write_package(packages, "native_library", f"raise {kind}('undefined symbol: nms')")
    monkeypatch.setattr(
        "megadistill.commands.api.inputs.existing_run", lambda _: __import__("native_library")
    )
    with pytest.raises(SystemExit) as raised:
        cli.main(["status", str(packages)])
    assert raised.value.code == 1
    (line,) = capsys.readouterr().err.splitlines()
    assert "native_library" in line
    assert f"{kind}: undefined symbol: nms" in line


def test_a_missing_package_is_reported() -> None:
    with pytest.raises(ImportError, match="no_such_library") as raised, explained_imports():
        importlib.import_module("no_such_library")
    assert raised.value.name == "no_such_library"


def test_an_error_in_a_template_or_a_script_is_not_taken_for_a_failed_import() -> None:
    with pytest.raises(ZeroDivisionError), explained_imports():
        jinja2.Template("{{ 1 / zero }}").render(zero=0)
