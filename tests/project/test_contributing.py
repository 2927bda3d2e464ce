"""Runs the examples of CONTRIBUTING.md and docs/extending.md, in this process."""

import inspect
import re
import runpy
import shlex
import shutil
from pathlib import Path

import pytest

from tests.extensions.conftest import project  # noqa: F401 - a fixture
from tests.extensions.helpers import ROOT, code_blocks, command

SECTIONS = {
    f"{page}: {section.partition(chr(10))[0]}": section
    for page in ("CONTRIBUTING.md", "docs/extending.md")
    for section in re.split(r"\n#{2,3} ", (ROOT / page).read_text(encoding="utf-8"))
    if 'title="' in section
}


def apply_diff(title, diff, monkeypatch):
    """Apply a diff that adds a row to `FAMILIES` to the imported module, leaving its file alone."""
    from megadistill.models.architectures import families

    assert ROOT / title == Path(families.__file__)
    lines = diff.splitlines(keepends=True)
    old = "".join(line[1:] for line in lines if line[0] in " -")
    new = "".join(line[1:] for line in lines if line[0] in " +")
    source = (ROOT / title).read_text(encoding="utf-8")
    assert source.count(old) == 1
    Path("edited.py").write_text(source.replace(old, new), encoding="utf-8")
    edited = runpy.run_path("edited.py")["FAMILIES"]
    (name,) = edited.keys() - families.FAMILIES.keys()
    monkeypatch.setitem(families.FAMILIES, name, edited[name])


def run_tests(file, tmp_path):
    """Call a file's test functions directly, which is much faster than a nested pytest."""
    tests = [test for name, test in runpy.run_path(file).items() if name.startswith("test_")]
    assert tests
    for test in tests:
        test(*[tmp_path for _ in inspect.signature(test).parameters])


@pytest.mark.parametrize("name", SECTIONS)
def test_an_example_works(name, project, monkeypatch):  # noqa: F811
    shutil.copytree(ROOT / "configs", project / "configs")
    monkeypatch.syspath_prepend(project)  # as pytest does for a test file's directory
    for language, title, text in code_blocks(SECTIONS[name]):
        if language == "diff":
            apply_diff(title, text, monkeypatch)
        elif language != "bash":
            Path(title).write_text(text, encoding="utf-8")
        for line in text.splitlines() if language == "bash" else ():
            program, *arguments = shlex.split(line.partition(" | grep -- ")[0])
            if program == "pytest":
                run_tests(arguments[-1], project)
            else:
                assert program == "megadistill"
                code, output = command(*arguments)
                assert code == 0, output
                assert line.partition(" | grep -- ")[2] in output
