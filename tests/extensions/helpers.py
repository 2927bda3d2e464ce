"""Helpers for tests that write a user's module and name it in a config."""

import contextlib
import importlib
import io
import re
import sys
import textwrap
from pathlib import Path

from megadistill.commands.cli import main

ROOT = Path(__file__).parents[2]
_BLOCK = re.compile(r'^```(\w+)(?: title="([^"]+)")?\n(.*?)^```$', re.MULTILINE | re.DOTALL)


def code_blocks(markdown):
    """Return (language, title, text) of each fenced block."""
    return _BLOCK.findall(markdown)


def write_examples(directory):
    """Write the files of docs/extending.md, so that tests run the documented code."""
    page = (ROOT / "docs" / "extending.md").read_text(encoding="utf-8")
    for _, title, text in code_blocks(page):
        if title:
            (directory / title).write_text(text, encoding="utf-8")


def write_module(name, source):
    """Write a module into the working directory, replacing one that was imported."""
    Path(f"{name}.py").write_text(textwrap.dedent(source), encoding="utf-8")
    sys.modules.pop(name, None)
    importlib.invalidate_caches()


def remove_module(name):
    """Act like a machine that does not have the user's module."""
    Path(f"{name}.py").unlink()
    sys.modules.pop(name, None)


def custom(import_path, **kwargs):
    return {"kind": "custom", "import_path": import_path, "kwargs": kwargs}


def command(*arguments):
    """Run the command line in this process; return its exit code and all of its output."""
    output = io.StringIO()
    with contextlib.redirect_stdout(output), contextlib.redirect_stderr(output):
        try:
            main([str(argument) for argument in arguments])
        except SystemExit as stop:
            return stop.code or 0, output.getvalue()
    return 0, output.getvalue()
